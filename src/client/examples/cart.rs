//! A shopping cart that a phone and a laptop update concurrently without losing an item.
//!
//! Start a cluster with `sloop dev`, then run `cargo run --example cart`.

use std::collections::BTreeSet;
use std::error::Error;

use sloop_client::{Client, Mergeable};

/// The items, stored as lines of text.
#[derive(Debug, Default)]
struct Cart(BTreeSet<String>);

impl Mergeable for Cart {
    fn from_bytes(bytes: &[u8]) -> Result<Cart, Box<dyn Error + Send + Sync>> {
        Ok(Cart(std::str::from_utf8(bytes)?.lines().map(str::to_owned).collect()))
    }

    fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|item| [item, "\n"]).collect::<String>().into_bytes()
    }

    fn merge(&mut self, other: Cart) {
        self.0.extend(other.0);
    }
}

async fn add(client: &Client, item: &str) -> sloop_client::Result<Cart> {
    client.modify("cart:17", |cart: &mut Cart| cart.0.extend([item.to_owned()])).await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::connect("127.0.0.1:7600").await?;
    tokio::try_join!(add(&client, "apples"), add(&client, "pears"))?;

    // If both read the cart before either wrote it, the cart now has two siblings, which this read merges.
    let entry = client.get("cart:17").await?;
    let cart: Cart = entry.merged()?.unwrap_or_default();
    println!("{} siblings, merged: {:?}", entry.siblings().len(), cart.0);
    Ok(())
}
