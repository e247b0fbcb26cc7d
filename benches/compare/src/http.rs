//! Checks the state of a server over HTTP. Nothing is measured here.

use std::net::SocketAddr;
use std::time::Duration;

use sloop_admin_api::client::{Endpoint, StatusCode, block_on};

/// Long enough for a node that is short of memory and under full load.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a GET request, and returns the response body.
///
/// # Errors
/// Returns a description of the failure unless the status is 200.
pub(crate) fn get(address: SocketAddr, path: &str) -> Result<String, String> {
    let response = block_on(Endpoint::new(address).get(path, TIMEOUT)).map_err(|error| format!("{path}: {error}"))?;
    let body = String::from_utf8_lossy(&response.body).into_owned();
    if response.status == StatusCode::OK { Ok(body) } else { Err(format!("{path}: {}: {body}", response.status)) }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    #[test]
    fn only_status_200_is_a_success() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let responses = ["200 OK\r\nA: b\r\n\r\nwell", "503 Service Unavailable\r\n\r\nwait", "nonsense"];
        let serve = move || {
            for response in responses {
                let (mut socket, _) = listener.accept().unwrap();
                let mut request = BufReader::new(socket.try_clone().unwrap());
                let mut line = String::new();
                while request.read_line(&mut line).unwrap() > 2 {}
                assert!(line.starts_with("GET /health HTTP/1.1\r\n"), "{line}");
                write!(socket, "HTTP/1.1 {response}").unwrap();
            }
        };
        let server = thread::Builder::new().spawn(serve).unwrap();
        assert_eq!(get(address, "/health"), Ok("well".to_owned()));
        assert_eq!(get(address, "/health"), Err("/health: 503 Service Unavailable: wait".to_owned()));
        assert!(get(address, "/health").is_err());
        server.join().unwrap();
    }
}
