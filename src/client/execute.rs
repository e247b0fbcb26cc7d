//! The entry points of all requests, which give writes their operation IDs and start a [`Driver`].

use sloop_hedging::call::Input;
use sloop_wire::message::{ClientRequest, ClientResponse, OperationNumber, Reply, Request};
use tracing::{Instrument, Span, debug_span};

use super::client::Client;
use super::driver::Driver;
use super::error::{Error, Result};
use super::writers::Writer;

impl Client {
    /// Sends a single request and waits for its reply.
    pub(super) async fn request(&self, mut request: Request) -> Result<Reply> {
        if let Some(key) = request.key().filter(|key| key.is_linearizable())
            && request.is_write()
        {
            if request.operation().is_none() {
                // Boxed, to keep the futures of all other requests small.
                return Box::pin(self.write_as(&self.shared.writers.take(key), request)).await;
            }
            if let Some(Some(id)) = request.operation_mut() {
                OperationNumber::escape(id);
            }
            // The application may have sent its own ID before.
            if let Some(options) = request.options_mut() {
                options.retry = true;
            }
        }
        into_reply(self.execute(ClientRequest::Single(self.with_operation_id(request))).await)
    }

    /// Assigns an operation ID to a write of an ordinary key, unless it already has one or IDs are disabled.
    pub(super) fn with_operation_id(&self, mut request: Request) -> Request {
        if self.shared.config.operation_ids
            && let Some(operation @ None) = request.operation_mut()
        {
            *operation = Some(self.shared.ids.next());
        }
        request
    }

    /// Sends a write of a linearizable key as the next operation of `writer`.
    pub(super) async fn write_as(&self, writer: &Writer, request: Request) -> Result<Reply> {
        let request = ClientRequest::Single(request);
        into_reply(Driver::new(self, &request, Some(writer)).run(Input::Start).instrument(span(&request)).await)
    }

    /// Sends a request, and retries it while that is safe and its deadline has not passed.
    pub(super) async fn execute(&self, request: ClientRequest) -> Result<ClientResponse> {
        Driver::new(self, &request, None).run(Input::Start).instrument(span(&request)).await
    }
}

/// Returns the span of a request. Keys stay out of it, because they may be secrets such as session IDs.
pub(super) fn span(request: &ClientRequest) -> Span {
    debug_span!("request", kind = kind(request))
}

fn kind(request: &ClientRequest) -> &'static str {
    match request {
        ClientRequest::Single(Request::Get(_)) => "get",
        ClientRequest::Single(Request::Put(_)) => "put",
        ClientRequest::Single(Request::Patch(_)) => "patch",
        ClientRequest::Single(Request::Delete(_)) => "delete",
        ClientRequest::Single(Request::Edit(_) | Request::Group(_)) => "edit",
        ClientRequest::Single(Request::Siblings(_)) => "siblings",
        ClientRequest::Single(Request::ListKeys(_)) => "list",
        ClientRequest::Single(Request::Changes(_)) => "changes",
        ClientRequest::Batch(_) => "batch",
        ClientRequest::Ping => "ping",
        ClientRequest::Info => "info",
        ClientRequest::AnnounceDelete { .. } => "announce_delete",
        ClientRequest::AnnounceBackup => "announce_backup",
        ClientRequest::Ring { .. } => "ring",
    }
}

pub(super) fn into_reply(response: Result<ClientResponse>) -> Result<Reply> {
    match response? {
        ClientResponse::Single(outcome) => Ok(outcome?),
        other => Err(Error::unexpected("a request", &other)),
    }
}
