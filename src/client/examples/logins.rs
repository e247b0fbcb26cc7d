//! Limits the login attempts for an account to three in 15 minutes.
//!
//! Each attempt is counted with an atomic add *before* its password is checked, so concurrent attempts get different
//! counts. Reading the count and writing it back would let all of them pass as one.
//!
//! The counter's key starts with `=`, which makes it linearizable (docs/concepts/linearizable.md), so the limit is
//! exact even while nodes fail. In exchange, nobody can log in while a majority of the counter's replicas is
//! unreachable.
//!
//! Start a cluster with `sloop dev`, then run `cargo run --example logins`.

use std::time::Duration;

use sloop_client::{Client, Result};

const MAX_ATTEMPTS: i64 = 3;
const WINDOW: Duration = Duration::from_secs(15 * 60);

/// Returns the response to a login attempt. If the attempt cannot be counted, it fails without checking the password.
async fn login(client: &Client, user: &str, password: &str) -> Result<&'static str> {
    let key = format!("=login-attempts:{user}");
    // Only the add that creates the counter sets its TTL, so the window starts with the first attempt.
    if client.add(&key, 1).ttl(WINDOW).await?.sum > MAX_ATTEMPTS {
        return Ok("too many attempts");
    }
    // A successful login does not reset the counter, because that would also forgive an attacker's attempts.
    Ok(if password == "correct horse" { "welcome" } else { "wrong password" })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let client = Client::connect("127.0.0.1:7600").await?;
    for password in ["123456", "correct horse", "password", "qwerty"] {
        println!("{password}: {}", login(&client, "ada", password).await?);
    }
    Ok(())
}
