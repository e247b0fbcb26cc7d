//! The CLI's client for the admin API. It adds name resolution, failover and error messages to [`Endpoint`].

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use sloop_admin_api::client::{Endpoint, HttpResponse, Request, RequestError, StatusCode};
use sloop_client::failover::{Obstacle, is_unreachable, race, resolve};
use sloop_tls::ClientTls;
use tokio::time;

use super::command::{CliError, CommandOutput};
use super::options::{AdminArgs, TOKEN_HINT, connect_error, token};
use super::terminal::escape;

/// How often a command polls a node while it waits for something.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for a GET. The node itself waits up to a second for other nodes.
pub(super) const GET_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a POST. The node responds only once the change is durable.
const POST_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for the HTTP API, which uses the first of its nodes that serves requests.
#[derive(Debug)]
pub(super) struct AdminClient {
    nodes: Vec<Node>,
    /// The index of the node that got the last request. It is tried first, so that the steps of a command see each
    /// other's effects.
    current: AtomicUsize,
}

/// A `host:port`, and the credentials for it.
#[derive(Clone, Debug)]
struct Node {
    address: String,
    token: Option<String>,
    /// The TLS configuration with the trusted CA, or `None` for plaintext.
    trust: Option<ClientTls>,
}

/// Why a node is passed over.
enum Unusable<E> {
    /// It is starting or stopping.
    Unready(Box<Endpoint>),
    Unreachable(E),
}

impl AdminClient {
    /// Creates a client from the options, the environment and the defaults.
    pub(super) fn new(args: &AdminArgs) -> Result<AdminClient, CliError> {
        let (addresses, token, trust) = (args.addresses()?, token(args.token.clone())?, args.client_tls()?);
        let node = |address| Node { address, token: token.clone(), trust: trust.clone() };
        Ok(AdminClient { nodes: addresses.into_iter().map(node).collect(), current: AtomicUsize::new(0) })
    }

    /// Creates a client for one node without TLS.
    pub(super) fn plaintext(address: String, token: Option<String>) -> AdminClient {
        AdminClient { nodes: vec![Node { address, token, trust: None }], current: AtomicUsize::new(0) }
    }

    /// Returns the address of the node that got the last request, if there was a choice.
    pub(super) fn chosen_address(&self) -> Option<&str> {
        (self.nodes.len() > 1).then(|| self.node().address.as_str())
    }

    fn node(&self) -> &Node {
        &self.nodes[self.current.load(Relaxed)]
    }

    /// Sends a GET request, or a POST request with this body.
    pub(super) async fn send(
        &self,
        path: &str,
        body: Option<String>,
        timeout: Duration,
    ) -> Result<HttpResponse, CliError> {
        let deadline = time::Instant::now() + timeout;
        let endpoint = self.choose(timeout).await?;
        let request = if body.is_some() { Request::post(path) } else { Request::get(path) };
        let exchange = endpoint.send(request, body.unwrap_or_default().into(), timeout);
        let response = time::timeout_at(deadline, exchange).await.unwrap_or(Err(RequestError::Timeout(timeout)));
        response.map_err(|error| self.node().unreachable(&error))
    }

    /// Chooses the first node that serves requests, or else one that can say why it does not.
    async fn choose(&self, timeout: Duration) -> Result<Endpoint, CliError> {
        let (first, count) = (self.current.load(Relaxed), self.nodes.len());
        let probes = (first..count).chain(0..first).map(|index| {
            let node = self.nodes[index].clone();
            async move { node.probe(count == 1, timeout).await.map(|found| (index, found)).map_err(|why| (index, why)) }
        });
        let (index, endpoint) = match race(probes).await {
            Ok(chosen) => chosen,
            Err(failures) => {
                let rank = |(index, why): &(usize, Unusable<_>)| (matches!(why, Unusable::Unreachable(_)), *index);
                match failures.into_iter().min_by_key(rank).expect("there is at least one node") {
                    (index, Unusable::Unready(endpoint)) => (index, *endpoint),
                    (_, Unusable::Unreachable(error)) if count == 1 => return Err(error),
                    (_, Unusable::Unreachable(error)) => {
                        return Err(CliError::failure(format!("all {count} nodes are unreachable: {}", error.message)));
                    }
                }
            }
        };
        self.current.store(index, Relaxed);
        Ok(endpoint)
    }

    /// Sends a GET request, and returns the body of a successful response.
    pub(super) async fn get_json(&self, path: &str) -> Result<Json, CliError> {
        self.parse(&self.send(path, None, GET_TIMEOUT).await?)
    }

    /// Sends a GET request, and converts a successful response with [`printable`].
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        printable(self.get_json(path).await?)
    }

    /// Sends a GET request, and formats a successful response with `render`, or as JSON if `is_json` is set.
    pub(super) async fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        is_json: bool,
        render: impl FnOnce(&T) -> CommandOutput,
    ) -> Result<CommandOutput, CliError> {
        let response = self.get_json(path).await?;
        Ok(if is_json { CommandOutput::json(&response) } else { render(&printable(response)?) })
    }

    /// Sends a POST request, and returns the body of a successful response.
    pub(super) async fn post(&self, path: &str, body: &Json) -> Result<Json, CliError> {
        self.parse(&self.send(path, Some(body.to_string()), POST_TIMEOUT).await?)
    }

    /// Parses a successful response, and turns any other status into an error.
    pub(super) fn parse(&self, response: &HttpResponse) -> Result<Json, CliError> {
        if response.status != StatusCode::OK {
            return Err(self.rejected(response));
        }
        serde_json::from_slice(&response.body).map_err(|error| {
            CliError::failure(format!("the response of {} is not from a sloop node: {error}", self.node().url()))
        })
    }

    /// Builds the error for a rejected request, with the node's message.
    fn rejected(&self, response: &HttpResponse) -> CliError {
        let body: Option<Json> = serde_json::from_slice(&response.body).ok();
        let reason = body.as_ref().and_then(|body| body["error"].as_str()).unwrap_or("no reason given");
        let reason = escape(reason.as_bytes());
        let url = self.node().url();
        let status = response.status;
        let advice = if status == StatusCode::UNAUTHORIZED { format!("; {TOKEN_HINT}") } else { String::new() };
        CliError::failure(format!("the node at {url} rejected the request: {reason} ({status}){advice}"))
    }
}

impl Node {
    /// Returns the first of the node's addresses at which it serves a probe. Connecting is not enough, because a paused
    /// node still accepts connections, and the actual request may not be safe to send twice. There is no probe if the
    /// node `is_alone` and has one address.
    async fn probe(&self, is_alone: bool, timeout: Duration) -> Result<Endpoint, Unusable<CliError>> {
        let resolved = resolve(&self.address, timeout).await;
        let addresses =
            resolved.map_err(|why| Unusable::Unreachable(connect_error(&self.url(), Obstacle::Unresolved, why)))?;
        let endpoint = |address| Endpoint {
            host: self.address.clone(),
            token: self.token.clone(),
            tls: self.trust.clone(),
            ..Endpoint::new(address)
        };
        if is_alone && let [only] = addresses[..] {
            return Ok(endpoint(only));
        }
        let probes = Vec::from_iter(addresses.into_iter().map(endpoint).map(|endpoint| async move {
            match endpoint.get("/admin/info", timeout).await.map_err(Unusable::Unreachable)?.status {
                StatusCode::SERVICE_UNAVAILABLE => Err(Unusable::Unready(Box::new(endpoint))),
                _ => Ok(endpoint),
            }
        }));
        let rank = |why: &Unusable<RequestError>| match why {
            Unusable::Unready(_) => 0,
            Unusable::Unreachable(RequestError::Connect(error)) if is_unreachable(error) => 2,
            Unusable::Unreachable(_) => 1,
        };
        race(probes).await.map_err(|failures| match failures.into_iter().min_by_key(rank) {
            Some(Unusable::Unready(endpoint)) => Unusable::Unready(endpoint),
            Some(Unusable::Unreachable(error)) => Unusable::Unreachable(self.unreachable(&error)),
            None => Unusable::Unreachable(self.unreachable(&RequestError::Timeout(timeout))),
        })
    }

    fn url(&self) -> String {
        let scheme = if self.trust.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }

    /// Builds the error for an address at which no node responds.
    fn unreachable(&self, error: &RequestError) -> CliError {
        let url = self.url();
        match error {
            RequestError::Connect(cause) if Obstacle::of(cause) == Obstacle::Tls => {
                connect_error(&url, Obstacle::Tls, error)
            }
            _ => CliError::failure(format!(
                "no response from {url}: {error}. Pass the HTTP addresses of one or more nodes with --http. A node's \
                 is usually one port above its --addr"
            )),
        }
    }
}

/// Converts a response for display. All of its strings are escaped, so that a name such as a zone's cannot forge a line
/// of output, wherever the node or the command puts it.
pub(super) fn printable<T: DeserializeOwned>(response: Json) -> Result<T, CliError> {
    serde_json::from_value(escape_strings(response))
        .map_err(|error| CliError::failure(format!("the response is not from a sloop node: {error}")))
}

fn escape_strings(json: Json) -> Json {
    match json {
        Json::String(text) => escape(text.as_bytes()).into(),
        Json::Array(items) => items.into_iter().map(escape_strings).collect(),
        Json::Object(fields) => {
            fields.into_iter().map(|(name, value)| (escape(name.as_bytes()), escape_strings(value))).collect()
        }
        other => other,
    }
}
