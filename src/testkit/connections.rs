//! The connections of a node in memory, from the handshake to their end.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use sloop_protocol::queueing_delay::QueueingDelay;
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::handshake::{Handshake, HandshakeReply, SUPPORTED_VERSIONS, Token, Welcome, encode_handshake_reply};
use sloop_wire::message::{ClientRequest, ClientResponse, ServerError};
use sloop_wire::types::{CoreId, Instant, NodeId};
use sloop_wire::{CorrelationId, decode_request, encode_response, next_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::backend::{Action, Command};
use crate::backend::Target;

/// The one task of a node. Its connections end with it.
pub(super) async fn accept(listener: TcpListener, token: Token, welcome: Welcome, orders: mpsc::Sender<Command>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Ok((stream, _)) = listener.accept() => {
                connections.spawn(serve(stream, token.clone(), welcome.clone(), orders.clone()));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// One connection, from the handshake to its end. Any error ends it.
async fn serve(mut stream: TcpStream, token: Token, welcome: Welcome, orders: mpsc::Sender<Command>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut read = BytesMut::new();
    let handshake_reply = loop {
        match Handshake::decode(&read) {
            Err(error) => break Err(error.into()),
            Ok(Some((handshake, taken))) => {
                drop(read.split_to(taken));
                break answer_handshake(&handshake, &token, welcome);
            }
            Ok(None) if stream.read_buf(&mut read).await? == 0 => return Ok(()),
            Ok(None) => {}
        }
    };
    let mut out = BytesMut::new();
    encode_handshake_reply(&mut out, &handshake_reply);
    stream.write_all_buf(&mut out).await?;
    let Ok(welcome) = handshake_reply else {
        return Ok(());
    };
    let at = Target { node: NodeId::from_name(&welcome.node), core: welcome.core };
    let begun = tokio::time::Instant::now();
    let mut delay = QueueingDelay::default();
    loop {
        let mut together = Vec::new();
        let broken = loop {
            match next_frame(&mut read, MAX_REQUEST_FRAME_BYTES, |frame| (frame.id, decode_request(frame))) {
                Ok(Some(call)) => together.push(call),
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        let mut answers = Vec::new();
        for (id, call) in together {
            let (reaction, received) = oneshot::channel();
            let call = call.map_err(ServerError::from).and_then(|call| in_time(call, begun.elapsed(), &mut delay));
            let answer = match call {
                Err(failure) => ClientResponse::Single(Err(failure)),
                Ok(call) => {
                    orders.send(Command::Request { at, call, reaction }).await.map_err(io::Error::other)?;
                    match received.await.map_err(io::Error::other)? {
                        Action::Respond(answer) => answer,
                        Action::Ignore => continue,
                        Action::Close => return Ok(()),
                    }
                }
            };
            answers.push((id, answer));
        }
        for (id, answer) in answers.iter().rev() {
            encode_response(&mut out, *id, answer);
        }
        if let Some(error) = broken {
            encode_response(&mut out, CorrelationId::NONE, &ClientResponse::Single(Err(error.into())));
            return stream.write_all_buf(&mut out).await;
        }
        stream.write_all_buf(&mut out).await?;
        if stream.read_buf(&mut read).await? == 0 {
            return Ok(());
        }
    }
}

/// Refuses a request that was on its way for too long, as a real node does. `now` is the age of the connection.
fn in_time(call: ClientRequest, now: Duration, delay: &mut QueueingDelay) -> Result<ClientRequest, ServerError> {
    if let ClientRequest::Single(request) = &call
        && let Some(sent) = request.options().send_time
    {
        request.time_left(delay.measure(Instant(0) + now, sent.sent_at_ms))?;
    }
    Ok(call)
}

fn answer_handshake(handshake: &Handshake, token: &Token, welcome: Welcome) -> HandshakeReply {
    match handshake.versions.negotiate(SUPPORTED_VERSIONS) {
        None => Err(ServerError::UnsupportedVersion { min: SUPPORTED_VERSIONS.min, max: SUPPORTED_VERSIONS.max }),
        Some(_) if handshake.token != *token => Err(ServerError::Unauthorized),
        Some(version) => {
            let core = handshake.core.filter(|core| core.0 < welcome.cores).unwrap_or(CoreId(0));
            Ok(Welcome { version, core, ..welcome })
        }
    }
}
