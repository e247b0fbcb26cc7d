//! The CLI's client for the admin API. It adds name resolution and error messages to [`Endpoint`].

use std::net::SocketAddr;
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

/// A client for the HTTP API of one node.
#[derive(Clone, Debug)]
pub(super) struct AdminClient {
    pub(super) address: String,
    pub(super) token: Option<String>,
    /// The TLS configuration with the trusted CA, or `None` for plaintext.
    pub(super) trust: Option<ClientTls>,
}

impl AdminClient {
    /// Creates a client from the options, the environment and the defaults.
    pub(super) fn new(node: &AdminArgs) -> Result<AdminClient, CliError> {
        Ok(AdminClient { address: node.address()?, token: token(node.token.clone())?, trust: node.client_tls()? })
    }

    fn endpoint(&self, address: SocketAddr) -> Endpoint {
        Endpoint {
            host: self.address.clone(),
            token: self.token.clone(),
            tls: self.trust.clone(),
            ..Endpoint::new(address)
        }
    }

    /// Sends a GET request, or a POST request with this body.
    pub(super) async fn send(
        &self,
        path: &str,
        body: Option<String>,
        timeout: Duration,
    ) -> Result<HttpResponse, CliError> {
        let deadline = time::Instant::now() + timeout;
        let addresses = resolve(&self.address, timeout)
            .await
            .map_err(|why| connect_error(&self.url(), Obstacle::Unresolved, why))?;
        let exchange = async {
            let endpoint = self.endpoint(self.choose(addresses, timeout).await?);
            let request = if body.is_some() { Request::post(path) } else { Request::get(path) };
            endpoint.send(request, body.unwrap_or_default().into(), timeout).await
        };
        let response = time::timeout_at(deadline, exchange).await.unwrap_or(Err(RequestError::Timeout(timeout)));
        response.map_err(|error| self.unreachable(&error))
    }

    /// Chooses one of the node's addresses. If it has several, returns the first that responds to a health check.
    /// Connecting is not enough, because a paused node still accepts connections, and the actual request may not be
    /// safe to send twice.
    async fn choose(&self, addresses: Vec<SocketAddr>, timeout: Duration) -> Result<SocketAddr, RequestError> {
        if let [only] = addresses[..] {
            return Ok(only);
        }
        let probes = addresses.into_iter().map(|address| {
            let endpoint = self.endpoint(address);
            async move { endpoint.get("/health/live", timeout).await.map(|_| address) }
        });
        race(probes).await.map_err(|errors| {
            let error = errors
                .into_iter()
                .min_by_key(|error| matches!(error, RequestError::Connect(error) if is_unreachable(error)));
            error.unwrap_or(RequestError::Timeout(timeout))
        })
    }

    fn url(&self) -> String {
        let scheme = if self.trust.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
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
            CliError::failure(format!("the response of {} is not from a sloop node: {error}", self.url()))
        })
    }

    /// Builds the error for an address at which no node responds.
    fn unreachable(&self, error: &RequestError) -> CliError {
        let url = self.url();
        match error {
            RequestError::Connect(cause) if Obstacle::of(cause) == Obstacle::Tls => {
                connect_error(&url, Obstacle::Tls, error)
            }
            _ => CliError::failure(format!(
                "no response from {url}: {error}. Pass the HTTP address of a node with --http, which is usually one \
                 port above its --addr"
            )),
        }
    }

    /// Builds the error for a rejected request, with the node's message.
    fn rejected(&self, response: &HttpResponse) -> CliError {
        let body: Option<Json> = serde_json::from_slice(&response.body).ok();
        let reason = body.as_ref().and_then(|body| body["error"].as_str()).unwrap_or("no reason given");
        let reason = escape(reason.as_bytes());
        let url = self.url();
        let status = response.status;
        let advice = if status == StatusCode::UNAUTHORIZED { format!("; {TOKEN_HINT}") } else { String::new() };
        CliError::failure(format!("the node at {url} rejected the request: {reason} ({status}){advice}"))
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
