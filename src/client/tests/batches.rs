//! Batches: `get_many` and `put_many`.

use bytes::Bytes;

use super::*;

#[tokio::test]
async fn a_batch_of_any_length_is_cut_into_frames() {
    let (_node, client) = pair().await;
    let pairs = (0..2_500).map(|n| (format!("key {n}"), format!("value {n}")));
    for written in client.put_many(pairs).await {
        written.unwrap();
    }
    let entries = client.get_many((0..2_501).map(|n| format!("key {n}"))).await;
    assert_eq!(entries.len(), 2_501);
    for (n, entry) in entries.into_iter().enumerate() {
        let entry = entry.unwrap();
        assert_eq!(entry.key().as_bytes(), format!("key {n}").as_bytes());
        assert_eq!(entry.is_absent(), n == 2_500);
        assert!(n == 2_500 || entry.siblings()[0].value.as_bytes() == format!("value {n}").as_bytes());
    }
}

#[tokio::test]
async fn a_batch_that_is_larger_than_a_frame_comes_and_goes_in_several() {
    let (_node, client) = pair().await;
    let value = Bytes::from(vec![7; VALUE_MAX]);
    let keys: Vec<String> = (0..7).map(|n| format!("large {n}")).collect();
    for written in client.put_many(keys.iter().map(|key| (key, value.clone()))).await {
        written.unwrap();
    }
    for entry in client.get_many(&keys).await {
        assert_eq!(entry.unwrap().siblings()[0].value.bytes(), &value);
    }
}

#[tokio::test]
async fn a_bad_key_in_a_batch_spoils_no_other() {
    let (_node, client) = pair().await;
    let written = client.put_many([("a", "1"), ("", "2"), ("c", "3")]).await;
    let done: Vec<bool> = written.iter().map(|written| written.is_ok()).collect();
    assert_eq!(done, [true, false, true]);
    assert_eq!(value(&client, "c").await, Some(b"3".to_vec()));
}

#[tokio::test]
async fn a_batch_whose_answer_is_lost_is_written_once() {
    let (node, client) = pair().await;
    node.inject(Fault::DropResponse).await;
    for written in client.put_many([("a", "1"), ("b", "2")]).await {
        assert!(written.unwrap().deduplicated);
    }
}
