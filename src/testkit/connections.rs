//! The client connections of a test node.

use std::io;
use std::mem::take;
use std::time::Duration;

use bytes::BytesMut;
use sloop_replication::admission::queueing_delay::QueueingDelay;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::{
    Features, Handshake, HandshakeReply, SUPPORTED_VERSIONS, Token, Welcome, encode_handshake_reply,
};
use sloop_wire::message::{ClientRequest, ClientResponse, Outcome, ServerError};
use sloop_wire::transfer::{UploadTracker, encode_progress, partial_frame};
use sloop_wire::types::{CoreId, Instant, NodeId};
use sloop_wire::{CorrelationId, decode_request, encode_response, next_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::backend::{Action, SharedBackend, Target};

/// Interval at which the shard's timers run while a request waits.
const TICK: Duration = Duration::from_millis(10);

/// Accepts and serves connections. Aborting this task closes them all.
pub(super) async fn accept(listener: TcpListener, token: Token, welcome: Welcome, backend: SharedBackend) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Ok((stream, _)) = listener.accept() => {
                connections.spawn(serve(stream, token.clone(), welcome.clone(), backend.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Serves one connection until the client disconnects or an error occurs.
async fn serve(mut stream: TcpStream, token: Token, welcome: Welcome, backend: SharedBackend) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = BytesMut::new();
    let handshake_reply = loop {
        match Handshake::decode(&buffer) {
            Err(error) => break Err(error.into()),
            Ok(Some((handshake, consumed))) => {
                drop(buffer.split_to(consumed));
                break answer_handshake(&handshake, &token, welcome);
            }
            Ok(None) if stream.read_buf(&mut buffer).await? == 0 => return Ok(()),
            Ok(None) => {}
        }
    };
    let mut out = BytesMut::new();
    encode_handshake_reply(&mut out, &handshake_reply);
    stream.write_all_buf(&mut out).await?;
    let Ok(welcome) = handshake_reply else {
        return Ok(());
    };
    let target = Target { node: NodeId::from_name(&welcome.node), core: welcome.core };
    let connected_at = tokio::time::Instant::now();
    let mut delay = QueueingDelay::default();
    let mut uploads = UploadTracker::default();
    let mut has_new_input = true;
    let mut waiting = JoinSet::new();
    loop {
        let now = Instant(0) + connected_at.elapsed();
        let mut requests = Vec::new();
        let frame_error = loop {
            match next_frame(&mut buffer, MAX_RESPONSE_FRAME_BYTES, |frame| (frame.id, decode_request(frame))) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        if !requests.is_empty() {
            uploads.on_complete_frame(now);
        }
        if take(&mut has_new_input)
            && welcome.features.contains(Features::PROGRESS)
            && let Some((id, _)) = partial_frame(&buffer)
            && uploads.on_partial_frame(now)
        {
            encode_progress(&mut out, id);
        }
        let mut responses = Vec::new();
        for (id, request) in requests {
            let request = request
                .map_err(ServerError::from)
                .and_then(|request| check_queueing_delay(request, now, &mut delay, &uploads));
            let response = match request {
                Err(error) => ClientResponse::Single(Err(error)),
                Ok(request) => match backend.lock().await.handle(target, request) {
                    Action::Respond(response) => response,
                    Action::Wait(reply) => {
                        waiting.spawn(wait_for_reply(id, reply, backend.clone()));
                        continue;
                    }
                    Action::Ignore => continue,
                    Action::Close => return Ok(()),
                },
            };
            responses.push((id, welcome.features.replace_unreadable(&response).unwrap_or(response)));
        }
        for (id, response) in responses.iter().rev() {
            encode_response(&mut out, *id, response);
        }
        if let Some(error) = frame_error {
            encode_response(&mut out, CorrelationId::NONE, &ClientResponse::Single(Err(error.into())));
            return stream.write_all_buf(&mut out).await;
        }
        stream.write_all_buf(&mut out).await?;
        tokio::select! {
            read = stream.read_buf(&mut buffer) => match read? {
                0 => return Ok(()),
                _ => has_new_input = true,
            },
            Some(Ok((id, outcome))) = waiting.join_next() => {
                encode_response(&mut out, id, &ClientResponse::Single(outcome));
            }
        }
    }
}

/// Runs the shard's timers until it replies, because a lease or the request's timeout may end the wait.
async fn wait_for_reply(
    id: CorrelationId,
    mut reply: oneshot::Receiver<Outcome>,
    backend: SharedBackend,
) -> (CorrelationId, Outcome) {
    loop {
        match timeout(TICK, &mut reply).await {
            Ok(outcome) => return (id, outcome.unwrap_or(Err(ServerError::ShuttingDown))),
            Err(_) => backend.lock().await.tick(),
        }
    }
}

/// Rejects a request that was in transit for too long, as a real node does. `now` is the age of the connection.
fn check_queueing_delay(
    request: ClientRequest,
    now: Instant,
    delay: &mut QueueingDelay,
    uploads: &UploadTracker,
) -> Result<ClientRequest, ServerError> {
    if let ClientRequest::Single(request) = &request
        && let Some(send_time) = request.options().send_time
    {
        request.time_left(uploads.exclude_transfers(now, delay.measure(now, send_time.sent_at_ms)))?;
    }
    Ok(request)
}

fn answer_handshake(handshake: &Handshake, token: &Token, welcome: Welcome) -> HandshakeReply {
    match handshake.versions.negotiate(SUPPORTED_VERSIONS) {
        None => Err(ServerError::UnsupportedVersion { min: SUPPORTED_VERSIONS.min, max: SUPPORTED_VERSIONS.max }),
        Some(_) if handshake.token != *token => Err(ServerError::Unauthorized),
        Some(version) => {
            let core = handshake.core.filter(|core| core.0 < welcome.cores).unwrap_or(CoreId(0));
            let (features, mut limits) = (welcome.features.intersection(handshake.features), welcome.limits);
            if features.contains(Features::COPIES) {
                limits.request_bytes = limits.response_bytes;
            }
            Ok(Welcome { version, core, features, limits, ..welcome })
        }
    }
}
