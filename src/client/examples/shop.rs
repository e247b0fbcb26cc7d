//! A shop that fills carts, adds to counters and holds a lock, and prints the outcome of every request.
//!
//! `src/tools/system-tests/clients/faults.py` runs it through node failures, and checks what it prints. To try it
//! alone, start a cluster with `sloop dev`, run `cargo run --example shop 127.0.0.1:7600`, and end it with Ctrl-D.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use sloop_client::{Client, Patch, Result};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(50);

static IS_OPEN: AtomicBool = AtomicBool::new(true);

fn now() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

async fn report<T>(what: &str, request: impl IntoFuture<Output = Result<T>>) {
    let start = now();
    let outcome = match request.await {
        Ok(_) => "ok",
        Err(error) => {
            eprintln!("{what} {error}");
            if error.may_have_written() { "unknown" } else { "failed" }
        }
    };
    println!("{start} {} {outcome} {what}", now());
}

async fn shop(client: &Client, shopper: u32) {
    let mut item = 0_u64;
    while IS_OPEN.load(Ordering::Relaxed) {
        let cart = format!("rust:cart:{shopper}:{}", item / 20);
        report(&format!("set {cart} {item}"), client.patch(&cart, Patch::new().set(item.to_string(), "1"))).await;
        report("count rust:sales", client.patch("rust:sales", Patch::new().add("n", 1))).await;
        report("add =rust:orders", client.add("=rust:orders", 1)).await;
        sleep(PAUSE).await;
        item += 1;
    }
}

async fn watch(client: &Client, key: &str) {
    while IS_OPEN.load(Ordering::Relaxed) {
        report(&format!("read {key}"), client.get(key)).await;
        sleep(PAUSE).await;
    }
}

async fn hold_lock(client: &Client) -> Result<()> {
    let lock = client.lock("=stock", Duration::from_secs(5)).await?;
    let start = now();
    sleep(PAUSE).await;
    let end = now();
    if lock.is_held() {
        println!("{start} {end} ok hold {}", lock.token());
    }
    lock.release().await
}

async fn take_stock(client: &Client) {
    while IS_OPEN.load(Ordering::Relaxed) {
        report("lock =stock", Box::pin(hold_lock(client))).await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    let nodes = std::env::args().nth(1).ok_or("pass the addresses of the nodes, with commas between them")?;
    let client = Client::connect(nodes.as_str()).await?;
    tokio::task::spawn_blocking(|| {
        _ = io::copy(&mut io::stdin(), &mut io::sink());
        IS_OPEN.store(false, Ordering::Relaxed);
    });
    tokio::join!(
        Box::pin(shop(&client, 0)),
        Box::pin(shop(&client, 1)),
        Box::pin(watch(&client, "rust:sales")),
        Box::pin(watch(&client, "=rust:orders")),
        Box::pin(take_stock(&client)),
        Box::pin(take_stock(&client)),
    );
    Ok(())
}
