//! Listings of keys, and their cursors.

use super::*;

#[tokio::test]
async fn a_listing_names_every_key_once() {
    let (_node, client) = pair().await;
    let keys: BTreeSet<String> = (0..2_300).map(|n| format!("cart:{n}")).collect();
    client.put_many(keys.iter().map(|key| (key, "1"))).await;
    client.put_many([("user:1", "1"), ("cart", "1")]).await;
    client.put("cart:gone", "1").await.unwrap();
    client.delete("cart:gone").await.unwrap();

    let listed = all(&mut client.list("cart:")).await;
    assert_eq!(listed.len(), keys.len());
    assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), keys);

    let mut parts = JoinSet::new();
    for mut part in client.list("cart:").split(5).await.unwrap() {
        parts.spawn(async move { all(&mut part).await });
    }
    let mut in_parts = parts.join_all().await.concat();
    in_parts.sort();
    assert_eq!(in_parts, keys.into_iter().collect::<Vec<_>>());
}

/// The keys of all further pages.
async fn all(listing: &mut Listing) -> Vec<String> {
    let mut listed = Vec::new();
    while let Some(page) = listing.next_page().await.unwrap() {
        listed.extend(page.into_iter().map(|key| String::from_utf8(key.as_bytes().to_vec()).unwrap()));
    }
    listed
}

#[tokio::test]
async fn a_listing_continues_at_its_cursor_also_after_an_error() {
    let (_node, client) = pair().await;
    let keys: Vec<String> = (1_000..3_500).map(|n| format!("{{cart}}/{n}")).collect();
    client.put_many(keys.iter().map(|key| (key, "1"))).await;

    let mut listing = client.list("{cart}/");
    assert!(listing.cursor().is_none());
    assert_eq!(listing.next_page().await.unwrap().unwrap().len(), 1_000, "one request asks for one partition");
    let saved: Cursor = listing.cursor().unwrap().to_string().parse().unwrap();
    assert_eq!(all(&mut listing).await, keys[1_000..]);

    let mut listing = client.list("{cart}/").after(saved.clone()).quorum(2);
    let refused = listing.next_page().await;
    assert!(matches!(refused, Err(Error::Server(ServerError::QuorumImpossible { .. }))), "{refused:?}");
    assert_eq!(listing.cursor(), Some(&saved), "nothing was skipped");
    assert_eq!(all(&mut listing.quorum(0)).await, keys[1_000..]);

    let foreign = client.list("").after("16-0-16-".parse().unwrap()).next_page().await;
    assert!(matches!(foreign, Err(Error::Server(ServerError::Malformed { .. }))));
}
