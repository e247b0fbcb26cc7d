//! Authentication and authorization of clients: access tokens (bearer tokens), their permissions and their key
//! prefixes.
//!
//! A front-end thread checks a connection's token once, in the handshake. The worker that serves the connection caches
//! the token's [`Access`] until the configuration is reloaded, so authorizing a request of an unrestricted token costs
//! almost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use metrics::Counter;
use sloop_replication::codec::auth::{Secret, SecretId, sha256};
use sloop_replication::io::tenant::Tenant;
use sloop_wire::message::{Change, Patch, ProgramEffect, Request, ServerError, Watch};
use sloop_wire::types::Key;

/// The name under which requests without a valid access token appear in metrics and logs.
pub const ANONYMOUS: &str = "anonymous";

/// The name under which requests from other nodes appear in metrics and logs.
pub const NODE: &str = "node";

/// Prefix of node tokens, with which nodes authenticate their HTTP requests to each other.
const NODE_TOKEN_PREFIX: &str = "node-";

/// Domain separator of the MAC in a node token.
const NODE_TOKEN_PURPOSE: &str = "http";

/// SHA-256 of an access token. Tokens are long random numbers, so an unsalted hash is enough.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    pub fn of(token: &[u8]) -> TokenHash {
        TokenHash(sha256(token))
    }
}

/// Redacts the hash, because a human-chosen token could be brute-forced from it.
impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hash)")
    }
}

/// A permission that an access token can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Permission {
    /// Read and list keys.
    Read = 0b0001,
    /// Write and delete keys.
    Write = 0b0010,
    /// See metrics and the state of the cluster.
    Metrics = 0b0100,
    /// Change the cluster. Includes [`Permission::Metrics`].
    Admin = 0b1100,
    /// Run Lua scripts on the Redis port.
    Script = 0b1_0000,
}

impl Permission {
    const ALL: [(Permission, &str); 5] = [
        (Permission::Read, "read"),
        (Permission::Write, "write"),
        (Permission::Script, "script"),
        (Permission::Metrics, "metrics"),
        (Permission::Admin, "admin"),
    ];
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) =
            Permission::ALL.iter().find(|(permission, _)| permission == self).expect("every permission has a name");
        f.write_str(name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permissions(u8);

impl Permissions {
    pub const ALL: Permissions = Permissions(0b1_1111);

    pub fn of(permissions: &[Permission]) -> Permissions {
        Permissions(permissions.iter().fold(0, |bits, permission| bits | *permission as u8))
    }

    pub fn has(self, permission: Permission) -> bool {
        self.0 & permission as u8 == permission as u8
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a permission: use a comma-separated list of read, write, script, metrics and admin")]
pub struct UnknownPermission(String);

impl FromStr for Permissions {
    type Err = UnknownPermission;

    fn from_str(text: &str) -> Result<Permissions, UnknownPermission> {
        let permission = |word: &str| {
            let found = Permission::ALL.iter().find(|(_, name)| *name == word);
            found.map(|(permission, _)| *permission).ok_or_else(|| UnknownPermission(word.to_owned()))
        };
        Ok(Permissions::of(&text.split(',').map(permission).collect::<Result<Vec<Permission>, UnknownPermission>>()?))
    }
}

impl fmt::Display for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_included = |permission: Permission| permission == Permission::Metrics && self.has(Permission::Admin);
        let named = Permission::ALL.iter().filter(|(permission, _)| self.has(*permission) && !is_included(*permission));
        f.write_str(&named.map(|(_, name)| *name).collect::<Vec<_>>().join(","))
    }
}

/// An access token, with its permissions and key prefixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Name of the token in metrics and logs. Several tokens can share a name.
    pub name: String,
    pub token: TokenHash,
    pub permissions: Permissions,
    /// The key prefixes that the token is restricted to. If empty, it allows all keys.
    pub prefixes: Vec<Vec<u8>>,
}

/// The authorization of an authenticated client. A failed check returns [`ServerError::Forbidden`] and increments the
/// counter of denied requests.
#[derive(Debug)]
pub struct Access {
    grant: Grant,
    tenant: Tenant,
    is_unrestricted: bool,
    denied: Counter,
}

impl Access {
    fn new(grant: Grant, tenant: Tenant, denied: Counter) -> Arc<Access> {
        let Grant { permissions, prefixes, .. } = &grant;
        let is_unrestricted =
            prefixes.is_empty() && permissions.has(Permission::Read) && permissions.has(Permission::Write);
        Arc::new(Access { grant, tenant, is_unrestricted, denied })
    }

    pub fn name(&self) -> &str {
        &self.grant.name
    }

    /// Returns the tenant that this token's requests are charged to.
    pub fn tenant(&self) -> Tenant {
        self.tenant
    }

    /// Returns whether the token may read and write all keys.
    pub fn is_unrestricted(&self) -> bool {
        self.is_unrestricted
    }

    /// Returns whether the token has the `admin` permission.
    pub fn is_admin(&self) -> bool {
        self.grant.permissions.has(Permission::Admin)
    }

    /// Checks that the token may write a key. This can be called before the value has been received.
    pub fn check_write(&self, key: &Key) -> Result<(), ServerError> {
        self.require(Permission::Write)?;
        self.require_prefix(key.as_bytes())
    }

    /// Checks that the token allows a client request.
    #[inline]
    pub fn check(&self, request: &Request) -> Result<(), ServerError> {
        if request.key().is_some_and(Key::is_claim) {
            return Err(self.deny("this key is reserved for sloop's own use: choose another".to_owned()));
        }
        if matches!(request, Request::Patch(Patch { is_restore: true, .. })) {
            self.require(Permission::Admin)?;
        }
        if self.is_unrestricted { Ok(()) } else { self.check_restricted(request) }
    }

    /// Checks that the token has a permission.
    pub fn require(&self, permission: Permission) -> Result<(), ServerError> {
        if self.grant.permissions.has(permission) {
            return Ok(());
        }
        Err(self.deny(format!("the token \"{}\" does not have the permission \"{permission}\"", self.name())))
    }

    /// Checks that the token is not restricted to key prefixes.
    pub fn require_all_keys(&self) -> Result<(), ServerError> {
        self.require_prefix(b"")
    }

    /// Returns whether reports may show this client the keys that start with `prefix_or_key`.
    pub fn may_reveal(&self, prefix_or_key: &[u8]) -> bool {
        let Grant { permissions, prefixes, .. } = &self.grant;
        if prefixes.is_empty() {
            return permissions.has(Permission::Read) || permissions.has(Permission::Admin);
        }
        permissions.has(Permission::Read) && prefixes.iter().any(|prefix| prefix_or_key.starts_with(prefix))
    }

    fn check_restricted(&self, request: &Request) -> Result<(), ServerError> {
        if let Request::Group(group) = request {
            if let Some(watch) = group.watch {
                self.require(Permission::Read)?;
                if watch == Watch::Start {
                    self.require(Permission::Write)?;
                }
                self.require_prefix(group.key.as_bytes())?;
            }
            return group.requests.iter().try_for_each(|request| self.check_restricted(request));
        }
        let may_write = request.program().map_or(request.is_write(), |program| program.effect != ProgramEffect::Read);
        self.require(if may_write { Permission::Write } else { Permission::Read })?;
        // The reply to these edits reveals the stored value. That to a patch reveals its size, and the names of fields.
        if let Request::Edit(edit) = request
            && (edit.returns_previous || matches!(edit.change, Change::Add(_) | Change::Program(_) | Change::Patch(_)))
        {
            self.require(Permission::Read)?;
        }
        match request {
            Request::ListKeys(keys) => self.require_prefix(&keys.prefix),
            Request::Changes(changes) => self.require_prefix(&changes.prefix),
            other => self.require_prefix(other.key().expect("all but a listing have a key").as_bytes()),
        }
    }

    /// Checks that the token allows all keys that start with `prefix_or_key`.
    fn require_prefix(&self, prefix_or_key: &[u8]) -> Result<(), ServerError> {
        let prefixes = &self.grant.prefixes;
        if prefixes.is_empty() || prefixes.iter().any(|prefix| prefix_or_key.starts_with(prefix)) {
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

/// Authenticates clients against the currently valid access tokens. Clones are cheap.
#[derive(Clone, Debug)]
pub struct Authenticator(Arc<TokenTable>);

#[derive(Debug)]
struct TokenTable {
    tokens: BTreeMap<TokenHash, Arc<Access>>,
    /// The access granted to every client if no token is configured.
    anonymous: Option<Arc<Access>>,
    /// The access granted to HTTP requests from other nodes.
    node: Arc<Access>,
    /// The cluster secret, from which node tokens are derived.
    node_secret: Option<Secret>,
    /// Counts requests without a valid token.
    invalid_tokens: Counter,
}

impl Authenticator {
    /// Creates an authenticator that accepts the access tokens in `grants`, and nodes that know the cluster secret. If
    /// `grants` is empty, it accepts every client. `denied` returns the counter of denied requests for a token name.
    pub fn new(
        grants: impl IntoIterator<Item = Grant>,
        node_secret: Option<Secret>,
        denied: impl Fn(&str) -> Counter,
    ) -> Authenticator {
        let access = |grant: Grant, tenant| {
            let denied = denied(&grant.name);
            Access::new(grant, tenant, denied)
        };
        let without_token = |name: &str, permissions, tenant| {
            access(Grant { name: name.to_owned(), token: TokenHash::default(), permissions, prefixes: vec![] }, tenant)
        };
        let grants: Vec<Grant> = grants.into_iter().collect();
        let names = grants.iter().map(|grant| &grant.name).collect::<BTreeSet<_>>().len();
        let mut tokens = BTreeMap::new();
        for grant in grants {
            let tenant = if names == 1 { Tenant::SOLE } else { Tenant::named(&grant.name) };
            tokens.insert(grant.token, access(grant, tenant));
        }
        Authenticator(Arc::new(TokenTable {
            anonymous: tokens.is_empty().then(|| without_token(ANONYMOUS, Permissions::ALL, Tenant::SOLE)),
            tokens,
            node: without_token(NODE, Permissions::of(&[Permission::Read, Permission::Metrics]), Tenant::PEERS),
            node_secret,
            invalid_tokens: denied(ANONYMOUS),
        }))
    }

    /// Returns whether authentication is disabled, so that clients need no access token.
    pub fn is_open(&self) -> bool {
        self.0.anonymous.is_some()
    }

    /// Returns a token's access. An invalid token is counted, and fails with [`ServerError::Unauthorized`].
    pub fn authenticate(&self, token: &TokenHash) -> Result<Arc<Access>, ServerError> {
        let access = self.0.anonymous.as_ref().or_else(|| self.0.tokens.get(token));
        access.cloned().ok_or_else(|| {
            self.0.invalid_tokens.increment(1);
            ServerError::Unauthorized
        })
    }

    /// Authenticates a Redis client like [`Authenticator::authenticate`]. The `user` name must be `default` or the name
    /// of the token.
    pub fn authenticate_user(&self, user: &[u8], token: &TokenHash) -> Result<Arc<Access>, ServerError> {
        let access = self.authenticate(token)?;
        if self.is_open() || user == b"default" || user == access.name().as_bytes() {
            return Ok(access);
        }
        self.0.invalid_tokens.increment(1);
        Err(ServerError::Unauthorized)
    }

    /// Authenticates an HTTP request like [`Authenticator::authenticate`], but also accepts a node token for `path`.
    pub fn authenticate_http(&self, token: &[u8], path: &str) -> Result<Arc<Access>, ServerError> {
        match &self.0.anonymous {
            Some(anonymous) => Ok(Arc::clone(anonymous)),
            None if self.is_node_token(token, path) => Ok(Arc::clone(&self.0.node)),
            None => self.authenticate(&TokenHash::of(token)),
        }
    }

    /// Returns the token with which this node requests `path` from another node: a MAC of the path under the cluster
    /// secret. Returns `None` if there is no secret.
    pub fn node_token(&self, path: &str) -> Option<String> {
        let mac = self.0.node_secret.as_ref()?.sign(NODE_TOKEN_PURPOSE, &[path.as_bytes()]);
        Some(format!("{NODE_TOKEN_PREFIX}{}", hex::encode(mac)))
    }

    /// Returns the id of the secret with which this node authenticates its links, if it has one.
    pub fn secret_id(&self) -> Option<SecretId> {
        self.0.node_secret.as_ref().map(Secret::id)
    }

    /// Returns whether a peer that has proven this secret may stay connected.
    pub fn accepts_secret(&self, id: SecretId) -> bool {
        self.0.node_secret.as_ref().is_none_or(|secrets| secrets.accepted().any(|secret| secret.id() == id))
    }

    fn is_node_token(&self, token: &[u8], path: &str) -> bool {
        let mac = token.strip_prefix(NODE_TOKEN_PREFIX.as_bytes()).and_then(|digits| hex::decode(digits).ok());
        let Some((secret, mac)) = self.0.node_secret.as_ref().zip(mac) else { return false };
        secret.verify(NODE_TOKEN_PURPOSE, &[path.as_bytes()], &mac)
    }
}

#[cfg(any(test, feature = "test-util"))]
impl Authenticator {
    /// Creates an authenticator with a cluster secret that grants all permissions to `token`, or to every client if it
    /// is `None`.
    pub fn simple(token: Option<&str>) -> Authenticator {
        let all = |token: &str| Grant {
            name: "default".to_owned(),
            token: TokenHash::of(token.as_bytes()),
            permissions: Permissions::ALL,
            prefixes: vec![],
        };
        Authenticator::new(token.map(all), Some(Secret::new(b"cluster")), |_| Counter::noop())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use sloop_wire::message::{Delete, Edit, Get, Group, ListKeys, RequestOptions, WriteMode};
    use sloop_wire::ring::Partition;

    use super::*;
    use crate::fixtures::grant;

    fn get(key: &'static str) -> Request {
        Request::Get(Get::new(Key::new(key).unwrap()))
    }

    fn delete(key: &'static str) -> Request {
        let key = Key::new(key).unwrap();
        Request::Delete(Delete { key, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() })
    }

    fn list(prefix: &'static str) -> Request {
        Request::ListKeys(ListKeys::new(Partition(0), Bytes::from(prefix), 1))
    }

    fn reason(result: Result<(), ServerError>) -> String {
        let Err(ServerError::Forbidden { reason }) = result else { panic!("{result:?}") };
        reason
    }

    #[test]
    fn permissions_round_trip_through_text() {
        for text in ["read", "read,write", "metrics", "admin", "read,write,admin"] {
            assert_eq!(text.parse::<Permissions>().unwrap().to_string(), text);
        }
        assert_eq!("read,write,script,admin".parse(), Ok(Permissions::ALL), "admin includes metrics");
        assert!(!Permissions::of(&[Permission::Metrics]).has(Permission::Admin));
        assert!("read,fly".parse::<Permissions>().unwrap_err().to_string().starts_with("\"fly\" is not a permission"));
        assert!("".parse::<Permissions>().is_err());
    }

    #[test]
    fn exceeding_the_sibling_limits_needs_admin() {
        let restore = Request::Patch(Patch { is_restore: true, ..Patch::new(Key::new("k").unwrap(), vec![]) });
        let check =
            |permissions| Access::new(grant("a", permissions, &[]), Tenant::SOLE, Counter::noop()).check(&restore);
        assert_eq!(check("write,admin"), Ok(()));
        assert!(reason(check("read,write")).contains("\"admin\""));
    }

    #[test]
    fn edit_that_reveals_a_value_needs_read() {
        let authenticator = Authenticator::new([grant("writer", "write", &[])], None, |_: &str| Counter::noop());
        let access = authenticator.authenticate(&TokenHash::of(b"writer")).unwrap();
        let check = |change, returns_previous| {
            let edit = Edit::new(Key::new("k").unwrap(), change);
            access.check(&Request::Edit(Edit { returns_previous, ..edit }))
        };
        assert_eq!(check(Change::Delete, false), Ok(()));
        assert!(reason(check(Change::Delete, true)).contains("\"read\""));
        assert!(reason(check(Change::Add(0), false)).contains("\"read\""));
        let changes = vec![(b"guess"[..].into(), sloop_wire::message::FieldChange::Remove)];
        let patch = sloop_wire::message::HashPatch { changes, ..Default::default() };
        assert!(reason(check(Change::Patch(Box::new(patch)), false)).contains("\"read\""));
    }

    #[test]
    fn watch_needs_both_permissions_for_its_key() {
        for (permissions, key, is_allowed) in [
            ("read,write", "app:a", true),
            ("read,write", "b", false),
            ("read", "app:a", false),
            ("write", "app:a", false),
        ] {
            let access = Access::new(grant("app", permissions, &["app:"]), Tenant::SOLE, Counter::noop());
            let watch = Request::Group(Group::new(Key::new(key).unwrap(), Vec::new(), Some(Watch::Start)));
            assert_eq!(access.check(&watch).is_ok(), is_allowed, "{permissions} {key}");
        }
    }

    #[test]
    fn acl_is_enforced_and_denials_are_counted() {
        let denied = Arc::new(AtomicU64::new(0));
        let count = |name: &str| match name {
            "shop" => Counter::from_arc(denied.clone()),
            _ => Counter::noop(),
        };
        let authenticator = Authenticator::new([grant("shop", "read", &["cart:", "user:"])], None, count);
        let access = authenticator.authenticate(&TokenHash::of(b"shop")).unwrap();
        for allowed in [get("cart:1"), get("user:"), list("cart:"), list("user:7")] {
            assert_eq!(access.check(&allowed), Ok(()));
        }
        assert_eq!(
            reason(access.check(&delete("cart:1"))),
            "the token \"shop\" does not have the permission \"write\""
        );
        let keys = "the token \"shop\" allows only keys that begin with \"cart:\" or \"user:\"";
        for request in [get("cart"), get("x"), list(""), list("car")] {
            assert_eq!(reason(access.check(&request)), keys);
        }
        assert!(access.require(Permission::Metrics).is_err() && access.require(Permission::Admin).is_err());
        assert_eq!(denied.load(Ordering::Relaxed), 7);
    }

    #[test]
    fn tokens_must_match_exactly_unless_none_exist() {
        let authenticator = Authenticator::simple(Some("secret"));
        assert!(authenticator.authenticate(&TokenHash::of(b"secret")).is_ok());
        for other in [&b""[..], b"secre", b"secret2", b"Secret", b"secret\0"] {
            assert_eq!(authenticator.authenticate(&TokenHash::of(other)).unwrap_err(), ServerError::Unauthorized);
        }
        let open = Authenticator::simple(None);
        assert!(open.is_open() && open.authenticate(&TokenHash::of(b"anything")).unwrap().check(&delete("k")).is_ok());
    }

    #[test]
    fn node_token_is_valid_for_one_path() {
        let authenticator = Authenticator::simple(Some("secret"));
        let token = authenticator.node_token("/admin/node").unwrap();
        let node = authenticator.authenticate_http(token.as_bytes(), "/admin/node").unwrap();
        assert_eq!((node.name(), node.check(&get("k"))), (NODE, Ok(())));
        assert!(node.check(&delete("k")).is_err() && node.require(Permission::Admin).is_err());
        assert!(authenticator.authenticate_http(token.as_bytes(), "/admin/live").is_err(), "valid for one path");
        let outsider = Authenticator::new([], Some(Secret::new(b"other")), |_| Counter::noop());
        let token = outsider.node_token("/admin/node").unwrap();
        assert!(authenticator.authenticate_http(token.as_bytes(), "/admin/node").is_err());
        let closed = Authenticator::new([grant("a", "read", &[])], None, |_| Counter::noop());
        assert_eq!(closed.node_token("/admin/node"), None);
        assert!(closed.authenticate_http(b"node-", "/admin/node").is_err());
    }
}
