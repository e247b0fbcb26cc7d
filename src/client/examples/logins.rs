//! Counts the failed logins of a user. A successful login deletes the count.
//!
//! Start a cluster with `sloop dev`, then run `cargo run --example logins`.

use std::time::Duration;

use sloop_client::{Change, Client, Entry, Result};

const KEY: &str = "failed-logins:ada";

/// Returns the number of failed logins. The highest sibling wins, so concurrent logins do not help an attacker.
fn failed_logins(entry: &Entry) -> u32 {
    let count = |bytes| std::str::from_utf8(bytes).ok()?.parse().ok();
    entry.siblings().iter().filter_map(|sibling| count(sibling.value.as_bytes())).max().unwrap_or(0)
}

async fn login(client: &Client, succeeded: bool) -> Result<()> {
    let change = |entry: &Entry| match (succeeded, failed_logins(entry)) {
        (false, count) => Change::Put((count + 1).to_string().into()),
        (true, 0) => Change::Keep,
        (true, _) => Change::Delete,
    };
    client.update(KEY, change).await?;

    // One replica is enough to display the count, and the page should not wait longer than half a second.
    let entry = client.get(KEY).quorum(1).deadline(Duration::from_millis(500)).await?;
    println!("{} failed logins", failed_logins(&entry));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let client = Client::connect("127.0.0.1:7600").await?;
    login(&client, false).await?;
    login(&client, false).await?;
    login(&client, true).await
}
