//! A shopping cart that a phone and a laptop update concurrently. Each item is a field, so the cluster merges them.
//!
//! Start a cluster with `sloop dev`, then run `cargo run --example cart`.

use std::time::Duration;

use sloop_client::{Client, Patch, Result};

/// Every change renews the whole cart for this long.
const TTL: Duration = Duration::from_secs(7 * 24 * 3_600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let client = Client::connect("127.0.0.1:7600").await?;
    client.patch("cart:17", Patch::new().set("plums", "6")).ttl(TTL).await?;

    let phone = client.patch("cart:17", Patch::new().set("apples", "2").remove("plums")).ttl(TTL);
    let laptop = client.patch("cart:17", Patch::new().set("pears", "1")).ttl(TTL);
    tokio::try_join!(phone, laptop)?;

    let cart = client.get("cart:17").await?;
    println!("{:?}", cart.fields());

    // The checkout removes only what it has read, so an item that was added meanwhile stays.
    client.delete("cart:17").context(&cart).await?;
    Ok(())
}
