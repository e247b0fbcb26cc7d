//! Tokens of clients, and what each of them allows.
//!
//! The control thread checks the token of a connection once, in the handshake. The core that serves the connection
//! keeps the [`Access`] of the token, and looks it up again only after a reload. So a request of a token without limits
//! costs one comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use metrics::Counter;
use sloop_protocol::codec::auth::{Secret, sha256};
use sloop_wire::message::{Request, ServerError};
use sloop_wire::types::Key;

use crate::fair::Tenant;

/// Name of requests without a valid token, in metrics and logs.
pub const ANONYMOUS: &str = "anonymous";

/// Name of the other nodes of the cluster, in metrics and logs.
pub const NODE: &str = "node";

/// What the tokens of nodes begin with.
const NODE_TOKEN: &str = "node-";

/// What the proof in a node's token is for.
const NODE_TOKEN_PURPOSE: &str = "http";

/// SHA-256 of a token. Tokens are long random numbers, so nobody can find a token by its hash.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    pub fn of(token: &[u8]) -> TokenHash {
        TokenHash(sha256(token))
    }
}

/// A token may have been chosen by a person, so its hash is not shown.
impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hash)")
    }
}

/// One of the rights that a token can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Right {
    /// Read and list keys.
    Read = 0b0001,
    /// Write and delete keys.
    Write = 0b0010,
    /// See metrics and the state of the cluster.
    Metrics = 0b0100,
    /// Change the cluster. Includes [`Right::Metrics`].
    Admin = 0b1100,
}

impl Right {
    const ALL: [(Right, &str); 4] =
        [(Right::Read, "read"), (Right::Write, "write"), (Right::Metrics, "metrics"), (Right::Admin, "admin")];
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) = Right::ALL.iter().find(|(right, _)| right == self).expect("every right has a name");
        f.write_str(name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rights(u8);

impl Rights {
    pub const ALL: Rights = Rights(0b1111);

    pub fn of(rights: &[Right]) -> Rights {
        Rights(rights.iter().fold(0, |bits, right| bits | *right as u8))
    }

    pub fn has(self, right: Right) -> bool {
        self.0 & right as u8 == right as u8
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is no right: use read, write, metrics or admin, with commas between them")]
pub struct UnknownRight(String);

impl FromStr for Rights {
    type Err = UnknownRight;

    fn from_str(text: &str) -> Result<Rights, UnknownRight> {
        let right = |word: &str| {
            let found = Right::ALL.iter().find(|(_, name)| *name == word);
            found.map(|(right, _)| *right).ok_or_else(|| UnknownRight(word.to_owned()))
        };
        Ok(Rights::of(&text.split(',').map(right).collect::<Result<Vec<Right>, UnknownRight>>()?))
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_included = |right: Right| right == Right::Metrics && self.has(Right::Admin);
        let named = Right::ALL.iter().filter(|(right, _)| self.has(*right) && !is_included(*right));
        f.write_str(&named.map(|(_, name)| *name).collect::<Vec<_>>().join(","))
    }
}

/// A token, and what it allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Name of the token in metrics and logs. Several tokens can have one name.
    pub name: String,
    pub token: TokenHash,
    pub rights: Rights,
    /// The token allows only keys that begin with one of these; none means all keys.
    pub prefixes: Vec<Vec<u8>>,
}

/// What a client can do.
#[derive(Debug)]
pub struct Access {
    grant: Grant,
    tenant: Tenant,
    reads_and_writes_all: bool,
    denied: Counter,
}

impl Access {
    fn new(grant: Grant, tenant: Tenant, denied: Counter) -> Arc<Access> {
        let Grant { rights, prefixes, .. } = &grant;
        let reads_and_writes_all = prefixes.is_empty() && rights.has(Right::Read) && rights.has(Right::Write);
        Arc::new(Access { grant, tenant, reads_and_writes_all, denied })
    }

    pub fn name(&self) -> &str {
        &self.grant.name
    }

    /// Returns the tenant whose shares the token uses.
    pub fn tenant(&self) -> Tenant {
        self.tenant
    }

    /// Checks that the token may write a key, before the value is known. A refusal is counted.
    pub fn check_write(&self, key: &Key) -> Result<(), ServerError> {
        self.demand(Right::Write)?;
        self.demand_keys(key.as_bytes())
    }

    /// Checks that the token allows a request of a client. A refusal is counted.
    #[inline]
    pub fn check(&self, request: &Request) -> Result<(), ServerError> {
        if self.reads_and_writes_all { Ok(()) } else { self.check_limits(request) }
    }

    /// Checks that the token has a right. A refusal is counted.
    pub fn demand(&self, right: Right) -> Result<(), ServerError> {
        match self.grant.rights.has(right) {
            true => Ok(()),
            false => Err(self.deny(format!("the token \"{}\" does not have the right \"{right}\"", self.name()))),
        }
    }

    /// Checks that no prefixes limit the token. A refusal is counted.
    pub fn demand_all_keys(&self) -> Result<(), ServerError> {
        self.demand_keys(b"")
    }

    /// Whether reports may show the token the names of all keys that begin with these bytes.
    pub fn may_see(&self, beginning: &[u8]) -> bool {
        let Grant { rights, prefixes, .. } = &self.grant;
        if prefixes.is_empty() {
            return rights.has(Right::Read) || rights.has(Right::Admin);
        }
        rights.has(Right::Read) && prefixes.iter().any(|prefix| beginning.starts_with(prefix))
    }

    fn check_limits(&self, request: &Request) -> Result<(), ServerError> {
        self.demand(if request.is_write() { Right::Write } else { Right::Read })?;
        match request {
            Request::ListKeys(keys) => self.demand_keys(&keys.prefix),
            other => self.demand_keys(other.key().expect("all but a listing have a key").as_bytes()),
        }
    }

    /// Checks that the token allows all keys that begin with these bytes.
    fn demand_keys(&self, beginning: &[u8]) -> Result<(), ServerError> {
        let prefixes = &self.grant.prefixes;
        if prefixes.is_empty() || prefixes.iter().any(|prefix| beginning.starts_with(prefix)) {
            return Ok(());
        }
        let quoted = |prefix: &Vec<u8>| format!("\"{}\"", prefix.escape_ascii());
        let prefixes = prefixes.iter().map(quoted).collect::<Vec<_>>().join(" or ");
        Err(self.deny(format!("the token \"{}\" allows only keys that begin with {prefixes}", self.name())))
    }

    fn deny(&self, reason: String) -> ServerError {
        self.denied.increment(1);
        ServerError::Forbidden { reason }
    }
}

/// All tokens that are valid now. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Guard(Arc<Valid>);

#[derive(Debug)]
struct Valid {
    tokens: BTreeMap<TokenHash, Arc<Access>>,
    /// What every client can do, if no token is configured.
    everybody: Option<Arc<Access>>,
    /// What another node can do over HTTP.
    node: Arc<Access>,
    /// Other nodes prove this secret over HTTP.
    node_secret: Option<Secret>,
    /// Counts requests without a valid token.
    unknown: Counter,
}

impl Guard {
    /// Creates a guard that admits these tokens, and nodes that know the secret. Without any token, it admits
    /// everybody. `denied` returns the counter of a token's name for what was refused.
    pub fn new(
        grants: impl IntoIterator<Item = Grant>,
        node_secret: Option<Secret>,
        denied: impl Fn(&str) -> Counter,
    ) -> Guard {
        let access = |grant: Grant, tenant| {
            let denied = denied(&grant.name);
            Access::new(grant, tenant, denied)
        };
        let without_token = |name: &str, rights, tenant| {
            access(Grant { name: name.to_owned(), token: TokenHash::default(), rights, prefixes: vec![] }, tenant)
        };
        let grants: Vec<Grant> = grants.into_iter().collect();
        let names = grants.iter().map(|grant| &grant.name).collect::<BTreeSet<_>>().len();
        let mut tokens = BTreeMap::new();
        for grant in grants {
            let tenant = if names == 1 { Tenant::SOLE } else { Tenant::named(&grant.name) };
            tokens.insert(grant.token, access(grant, tenant));
        }
        Guard(Arc::new(Valid {
            everybody: tokens.is_empty().then(|| without_token(ANONYMOUS, Rights::ALL, Tenant::SOLE)),
            tokens,
            node: without_token(NODE, Rights::of(&[Right::Read, Right::Metrics]), Tenant::PEERS),
            node_secret,
            unknown: denied(ANONYMOUS),
        }))
    }

    /// Whether clients need no token.
    pub fn is_open(&self) -> bool {
        self.0.everybody.is_some()
    }

    /// Returns what a token allows, or [`Failure::Unauthorized`] if the token is not valid, which is counted.
    pub fn identify(&self, token: &TokenHash) -> Result<Arc<Access>, ServerError> {
        let access = self.0.everybody.as_ref().or_else(|| self.0.tokens.get(token));
        access.cloned().ok_or_else(|| {
            self.0.unknown.increment(1);
            ServerError::Unauthorized
        })
    }

    /// Returns what the token of an HTTP request allows, like [`Guard::identify`]. It may be the token of a node.
    pub fn identify_http(&self, token: &[u8], path: &str) -> Result<Arc<Access>, ServerError> {
        match &self.0.everybody {
            Some(everybody) => Ok(Arc::clone(everybody)),
            None if self.is_of_node(token, path) => Ok(Arc::clone(&self.0.node)),
            None => self.identify(&TokenHash::of(token)),
        }
    }

    /// Returns the token with which this node asks another one for a path. It proves the cluster secret, and is valid
    /// for this path only. `None` if the nodes share no secret.
    pub fn node_token(&self, path: &str) -> Option<String> {
        let proof = self.0.node_secret.as_ref()?.sign(NODE_TOKEN_PURPOSE, &[path.as_bytes()]);
        Some(format!("{NODE_TOKEN}{}", hex::encode(proof)))
    }

    fn is_of_node(&self, token: &[u8], path: &str) -> bool {
        let proof = token.strip_prefix(NODE_TOKEN.as_bytes()).and_then(|digits| hex::decode(digits).ok());
        let Some((secret, proof)) = self.0.node_secret.as_ref().zip(proof) else { return false };
        secret.verify(NODE_TOKEN_PURPOSE, &[path.as_bytes()], &proof)
    }
}

#[cfg(any(test, feature = "test-util"))]
impl Guard {
    /// Admits everybody, or only this token, with all rights. Nodes share a secret.
    pub fn simple(token: Option<&str>) -> Guard {
        let all = |token: &str| Grant {
            name: "default".to_owned(),
            token: TokenHash::of(token.as_bytes()),
            rights: Rights::ALL,
            prefixes: vec![],
        };
        Guard::new(token.map(all), Some(Secret::new(b"cluster")), |_| Counter::noop())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use sloop_wire::message::{Delete, Get, ListKeys, RequestOptions, WriteMode};
    use sloop_wire::ring::Partition;

    use super::*;

    fn get(key: &'static str) -> Request {
        Request::Get(Get::new(Key::new(key).unwrap()))
    }

    fn delete(key: &'static str) -> Request {
        let key = Key::new(key).unwrap();
        Request::Delete(Delete { key, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() })
    }

    fn list(prefix: &'static str) -> Request {
        let (partition, terms) = (Partition(0), RequestOptions::default());
        Request::ListKeys(ListKeys { partition, prefix: Bytes::from(prefix), after: None, limit: 1, options: terms })
    }

    fn grant(name: &str, rights: &str, prefixes: &[&str]) -> Grant {
        Grant {
            name: name.to_owned(),
            token: TokenHash::of(name.as_bytes()),
            rights: rights.parse().unwrap(),
            prefixes: prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect(),
        }
    }

    fn reason(refused: Result<(), ServerError>) -> String {
        let Err(ServerError::Forbidden { reason }) = refused else { panic!("{refused:?}") };
        reason
    }

    #[test]
    fn rights_are_read_as_they_are_shown() {
        for text in ["read", "read,write", "metrics", "admin", "read,write,admin"] {
            assert_eq!(text.parse::<Rights>().unwrap().to_string(), text);
        }
        assert_eq!("read,write,admin".parse(), Ok(Rights::ALL), "admin includes metrics");
        assert!(!Rights::of(&[Right::Metrics]).has(Right::Admin));
        assert!("read,fly".parse::<Rights>().unwrap_err().to_string().starts_with("\"fly\" is no right"));
        assert!("".parse::<Rights>().is_err());
    }

    #[test]
    fn a_token_allows_its_rights_on_its_keys_and_each_refusal_is_counted_by_its_name() {
        let denied = Arc::new(AtomicU64::new(0));
        let count = |name: &str| match name {
            "shop" => Counter::from_arc(Arc::clone(&denied)),
            _ => Counter::noop(),
        };
        let guard = Guard::new([grant("shop", "read", &["cart:", "user:"])], None, count);
        let access = guard.identify(&TokenHash::of(b"shop")).unwrap();
        for allowed in [get("cart:1"), get("user:"), list("cart:"), list("user:7")] {
            assert_eq!(access.check(&allowed), Ok(()));
        }
        assert_eq!(reason(access.check(&delete("cart:1"))), "the token \"shop\" does not have the right \"write\"");
        let keys = "the token \"shop\" allows only keys that begin with \"cart:\" or \"user:\"";
        for refused in [get("cart"), get("x"), list(""), list("car")] {
            assert_eq!(reason(access.check(&refused)), keys);
        }
        assert!(access.demand(Right::Metrics).is_err() && access.demand(Right::Admin).is_err());
        assert_eq!(denied.load(Ordering::Relaxed), 7);
    }

    #[test]
    fn only_the_whole_token_is_valid_and_without_tokens_everybody_is_admitted() {
        let guard = Guard::simple(Some("secret"));
        assert!(guard.identify(&TokenHash::of(b"secret")).is_ok());
        for other in [&b""[..], b"secre", b"secret2", b"Secret", b"secret\0"] {
            assert_eq!(guard.identify(&TokenHash::of(other)).unwrap_err(), ServerError::Unauthorized);
        }
        let open = Guard::simple(None);
        assert!(open.is_open() && open.identify(&TokenHash::of(b"anything")).unwrap().check(&delete("k")).is_ok());
    }

    #[test]
    fn a_node_reads_over_http_what_it_proves_the_secret_for() {
        let guard = Guard::simple(Some("secret"));
        let token = guard.node_token("/admin/node").unwrap();
        let node = guard.identify_http(token.as_bytes(), "/admin/node").unwrap();
        assert_eq!((node.name(), node.check(&get("k"))), (NODE, Ok(())));
        assert!(node.check(&delete("k")).is_err() && node.demand(Right::Admin).is_err());
        assert!(guard.identify_http(token.as_bytes(), "/admin/live").is_err(), "valid for one path");
        let stranger = Guard::new([], Some(Secret::new(b"other")), |_| Counter::noop());
        let token = stranger.node_token("/admin/node").unwrap();
        assert!(guard.identify_http(token.as_bytes(), "/admin/node").is_err());
        let closed = Guard::new([grant("a", "read", &[])], None, |_| Counter::noop());
        assert_eq!(closed.node_token("/admin/node"), None);
        assert!(closed.identify_http(b"node-", "/admin/node").is_err());
    }
}
