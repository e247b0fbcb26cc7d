//! Accepts and authenticates connections on the Redis port, and hands them to a worker.
//!
//! Redis clients may connect long before their first command, so there is no handshake timeout. A connection stays in
//! the pool of the binary port, where new ones can evict it, until it is known whether it uses TLS and which token it
//! has. A node without a certificate or tokens therefore hands it over at once.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustix::net::sockopt::{set_tcp_keepidle, set_tcp_keepintvl};
use sloop_replication::io::tenant::Tenant;
use sloop_resp::{Args, CommandId, Error, MAX_UNAUTHENTICATED_BYTES, OK, Parsed, Parser, credentials};
use sloop_runtime::net::auth::TokenHash;
use sloop_runtime::net::inbound::Caller;
use sloop_tls::{Socket, Transport};
use sloop_wire::handshake::Features;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::acceptor::{AcceptError, Acceptor, HANDSHAKE_TIMEOUT};
use super::listener::{BindError, LISTEN_BACKLOG, Listener, bind_error, send_and_close};
use super::pool::{Pool, Stage, Ticket};
use super::{auth_failures, handshake};

/// Idle time before the first TCP keepalive probe. Load balancers and NAT gateways forget connections after a few
/// minutes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Interval between unanswered keepalive probes. By default, Linux closes the connection after nine.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Initial size of the input buffer. It fits a HELLO with the longest token.
const BUFFER_BYTES: usize = 512;

/// Maximum number of commands before a client authenticates. This bounds the replies that it can leave unread.
const MAX_UNAUTHENTICATED_COMMANDS: usize = 256;

/// The Redis port, which is bound but still refuses connections. Redis clients cannot ask whether a node is ready, but
/// they try the next address of a DNS name if a connection is refused.
pub struct RedisPort {
    socket: TcpSocket,
    /// The actual address, even if port 0 was requested.
    pub address: SocketAddr,
}

impl RedisPort {
    /// Binds the address of the `redis` setting.
    pub fn bind(address: SocketAddr) -> Result<RedisPort, BindError> {
        let bind = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            // Accepted connections inherit the keepalive options.
            socket.set_keepalive(true)?;
            set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
            set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
            socket.bind(address)?;
            Ok(RedisPort { address: socket.local_addr()?, socket })
        };
        bind().map_err(|cause| bind_error("redis", address, cause))
    }

    /// Starts listening. `pool` is that of the binary port, whose file descriptors this port shares.
    ///
    /// # Errors
    /// If another program has started to listen on the address in the meantime.
    pub fn listen(self, pool: &Pool) -> Result<Listener, BindError> {
        let _runtime = pool.frontend.first_thread().enter();
        let socket = self.socket.listen(LISTEN_BACKLOG.cast_unsigned());
        Ok(Listener { socket: socket.map_err(|cause| bind_error("redis", self.address, cause))?, pool: pool.clone() })
    }
}

/// Accepts Redis clients until the future is dropped.
pub async fn serve(acceptor: Acceptor, listener: Listener) -> Infallible {
    acceptor.serve_with(listener, admit).await
}

/// Passes a connection to a worker, or tells the client why not.
async fn admit(
    acceptor: Arc<Acceptor>,
    socket: TcpStream,
    peer: SocketAddr,
    ticket: Arc<Ticket>,
) -> Result<(), AcceptError> {
    let tls = &acceptor.node.identity.tls;
    if tls.borrow().server.is_some() {
        // Only the first byte tells whether the client uses TLS.
        socket.peek(&mut [0]).await?;
    }
    let (socket, _) = acceptor.negotiate_tls(socket, &ticket).await?;
    let mut client = NewClient { acceptor: &acceptor, socket, input: BytesMut::new(), peer, ticket: &ticket };
    if matches!(client.socket, Transport::Plain(_)) && tls.borrow().is_required {
        return Err(client.reject(Error::unsupported("this node accepts only TLS, so use a rediss:// URL")).await);
    }
    let (token, tenant) = client.authenticate().await?;
    let Ok(slot) = acceptor.take_client_slot(tenant, None).await else {
        return Err(client.reject(Error::MAX_CLIENTS).await);
    };
    acceptor.pass_to_worker(client.socket, client.input, (peer, slot, Caller::Redis(token)), Features::default())
}

/// A connection that has no worker yet.
struct NewClient<'a> {
    acceptor: &'a Acceptor,
    socket: Socket,
    /// The commands that have not been answered.
    input: BytesMut,
    peer: SocketAddr,
    ticket: &'a Ticket,
}

impl NewClient<'_> {
    /// Answers commands until one has valid credentials. That command stays in `input`, and the worker replies to it.
    async fn authenticate(&mut self) -> Result<(TokenHash, Tenant), AcceptError> {
        let mut parser = Parser::default();
        let mut commands = 0;
        while commands < MAX_UNAUTHENTICATED_COMMANDS {
            if self.acceptor.node.authenticator.borrow().is_open() {
                return Ok((TokenHash::default(), Tenant::SOLE));
            }
            let (args, bytes) = match parser.parse(&self.input, MAX_UNAUTHENTICATED_BYTES) {
                Ok(Parsed::Complete { args, bytes }) => (args, bytes),
                Ok(Parsed::Incomplete { missing }) => {
                    self.read(missing).await?;
                    continue;
                }
                Err(error) => return Err(self.reject(error).await),
            };
            let id = CommandId::of(&args);
            if id == CommandId::QUIT {
                return Err(self.close(OK, "the client quit".to_owned()).await);
            }
            if args.len() > 0 {
                match check_credentials(self.acceptor, id, args, self.peer).await {
                    Ok(identity) => return Ok(identity),
                    Err(error) => handshake::send(&mut self.socket, &encode(&error)).await?,
                }
            }
            self.input.advance(bytes);
            commands += 1;
        }
        Err(self.reject(Error::NO_AUTH).await)
    }

    /// Reads more of a command that lacks at least `missing` bytes.
    async fn read(&mut self, missing: usize) -> Result<(), AcceptError> {
        let needed = self.input.len() + missing;
        if needed > BUFFER_BYTES {
            self.ticket.set_stage(Stage::Buffered);
        }
        self.input.reserve(needed.max(BUFFER_BYTES) - self.input.len());
        if self.socket.read_buf(&mut self.input).await? == 0 {
            return Err(AcceptError::Redis("the client left without authenticating".to_owned()));
        }
        Ok(())
    }

    async fn reject(&mut self, error: Error) -> AcceptError {
        self.close(&encode(&error), error.to_string()).await
    }

    /// Sends a last reply, and closes the connection.
    async fn close(&mut self, reply: &[u8], reason: String) -> AcceptError {
        // The reason matters more than a failure to send it.
        let _ = timeout(HANDSHAKE_TIMEOUT, send_and_close(&mut self.socket, reply)).await;
        AcceptError::Redis(reason)
    }
}

/// Returns the token that a command presents and its tenant, or else the reply to the command.
async fn check_credentials(
    acceptor: &Acceptor,
    id: CommandId,
    args: Args<'_>,
    peer: SocketAddr,
) -> Result<(TokenHash, Tenant), Error> {
    if id.is_supported() {
        id.check(&args)?;
    }
    let missing = if id == CommandId::HELLO { Error::HELLO_NO_AUTH } else { Error::NO_AUTH };
    let credentials = credentials(id, args)?.ok_or(missing)?;
    let token = TokenHash::of(credentials.password);
    let access = acceptor.node.authenticator.borrow().authenticate_user(credentials.user, &token);
    let Ok(access) = access else {
        auth_failures::log_and_delay(peer, "token").await;
        return Err(Error::WRONG_PASSWORD);
    };
    Ok((token, access.tenant()))
}

fn encode(error: &Error) -> BytesMut {
    let mut reply = BytesMut::new();
    error.put(&mut reply);
    reply
}
