//! HTTP requests to a node, for commands that show or change nodes and clusters.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value as Json;
use sloop_admin::client::{Endpoint, HttpResponse, Request, RequestError, StatusCode};
use sloop_client::failover::{is_unreachable, race};
use sloop_tls::ClientTls;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::command::{CliError, CommandOutput};
use super::options::{AdminArgs, TOKEN_HINT, tls_error, token};

/// Longest time for a response. The node itself waits for other nodes for up to a second.
pub(super) const GET_TIMEOUT: Duration = Duration::from_secs(3);

/// Longest time for a response to a POST request. The node responds when the change is durable.
const POST_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP API of a node.
#[derive(Clone, Debug)]
pub(super) struct AdminClient {
    pub(super) address: String,
    pub(super) token: Option<String>,
    /// The CA of the node, if the connection uses TLS.
    pub(super) trust: Option<ClientTls>,
}

impl AdminClient {
    /// Uses the options, the environment, or the defaults.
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
    async fn send(&self, path: &str, body: Option<String>, time_max: Duration) -> Result<HttpResponse, CliError> {
        let exchange = async {
            let endpoint = self.endpoint(self.resolve(time_max).await?);
            let request = if body.is_some() { Request::post(path) } else { Request::get(path) };
            endpoint.send(request, body.unwrap_or_default().into(), time_max).await
        };
        let answer = timeout(time_max, exchange).await.unwrap_or(Err(RequestError::Timeout(time_max)));
        answer.map_err(|error| self.unreachable(&error))
    }

    /// Resolves the node's name. Of several addresses, returns the first that responds to a health check: a paused
    /// node still accepts connections, and the request itself may not be safe to send twice.
    async fn resolve(&self, time_max: Duration) -> Result<SocketAddr, RequestError> {
        let addresses: Vec<SocketAddr> = lookup_host(&self.address).await?.collect();
        if let [only] = addresses[..] {
            return Ok(only);
        }
        let probes = addresses.into_iter().map(|address| {
            let endpoint = self.endpoint(address);
            async move { endpoint.get("/health/live", time_max).await.map(|_| address) }
        });
        race(probes).await.map_err(|errors| {
            let error = errors
                .into_iter()
                .min_by_key(|error| matches!(error, RequestError::Connect(error) if is_unreachable(error)));
            error.unwrap_or_else(|| io::Error::other("the name has no address").into())
        })
    }

    fn url(&self) -> String {
        let scheme = if self.trust.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address)
    }

    /// Sends a GET request. Returns the response with any status.
    pub(super) async fn get_response(&self, path: &str, time_max: Duration) -> Result<HttpResponse, CliError> {
        self.send(path, None, time_max).await
    }

    /// Sends a GET request. Returns the body of a successful response.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.parse(&self.get_response(path, GET_TIMEOUT).await?)
    }

    /// Sends a GET request. Returns the body of a successful response: formatted for people, or unchanged as JSON.
    pub(super) async fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        is_json: bool,
        shown: impl FnOnce(&T) -> CommandOutput,
    ) -> Result<CommandOutput, CliError> {
        if is_json { Ok(CommandOutput::json(&self.get(path).await?)) } else { Ok(shown(&self.get(path).await?)) }
    }

    /// Sends a POST request. Returns the body of a successful response.
    pub(super) async fn post<T: DeserializeOwned>(&self, path: &str, body: &Json) -> Result<T, CliError> {
        self.parse(&self.send(path, Some(body.to_string()), POST_TIMEOUT).await?)
    }

    /// Parses the body, unless the node has refused the request.
    pub(super) fn parse<T: DeserializeOwned>(&self, answer: &HttpResponse) -> Result<T, CliError> {
        if answer.status != StatusCode::OK {
            return Err(self.rejected(answer));
        }
        serde_json::from_slice(&answer.body).map_err(|error| {
            CliError::failure(format!("the response of {} is not from a sloop node: {error}", self.url()))
        })
    }

    /// The error if no node responds at the address, or something else does.
    fn unreachable(&self, why: &RequestError) -> CliError {
        let url = self.url();
        tls_error(&url, why).unwrap_or_else(|| {
            CliError::failure(format!("no response from {url}: {why}. Name the HTTP address of a node with --http"))
        })
    }

    /// The error of a refused request, in the words of the node.
    fn rejected(&self, answer: &HttpResponse) -> CliError {
        let response: Option<Json> = serde_json::from_slice(&answer.body).ok();
        let reason = response.as_ref().and_then(|response| response["error"].as_str()).unwrap_or("no reason given");
        let (url, status) = (self.url(), answer.status);
        let advice = if status == StatusCode::UNAUTHORIZED { format!("; {TOKEN_HINT}") } else { String::new() };
        CliError::failure(format!("the node at {url} refused: {reason} ({status}){advice}"))
    }
}
