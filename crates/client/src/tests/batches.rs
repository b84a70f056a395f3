//! Tests of sending and receiving batches.

use super::*;

#[tokio::test]
async fn batch_larger_than_the_in_flight_limit_survives_a_dropped_connection() {
    let cluster = Cluster::new(2).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    cluster.servers[0].faults.lock().cut_after = Some(2500);
    let payloads = numbered_payloads(6000);
    let acks = within(within(producer.send_batch(&bob, payloads.clone())).await.unwrap()).await.unwrap();
    assert!(acks.iter().map(|ack| ack.offset.0).eq(1..=6000));
    assert!(cluster.replica.lock().machine.duplicates() > 0, "a run was resent");

    let mut consumer = client.consume(&bob, 2000).await.unwrap();
    let mut received = Vec::new();
    while received.len() < payloads.len() {
        let batch = within(consumer.next_batch(700)).await.unwrap().unwrap();
        assert!((1..=700).contains(&batch.len()), "{} messages", batch.len());
        batch.ack();
        received.extend(batch.into_iter().map(|message| message.payload));
    }
    assert_eq!(received, payloads);
    within(consumer.flush()).await.unwrap();
    assert_eq!(cluster.consumer("bob").acked, Offset(6000));
}

#[tokio::test]
async fn batch_ack_covers_only_its_own_messages() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    within(producer.send_batch(&bob, numbered_payloads(5)).await.unwrap()).await.unwrap();
    let mut consumer = client.consume(&bob, 10).await.unwrap();
    within(consumer.next()).await.unwrap().unwrap();
    within(consumer.next_batch(3)).await.unwrap().unwrap().ack();
    within(consumer.flush()).await.unwrap();
    assert_eq!(cluster.payloads("bob"), ["1", "5"]);

    let other = start(settings(&cluster)).await;
    assert_eq!(within(consumer.next_batch(0)).await.unwrap().unwrap().len(), 1);
    let _newer = other.consume(&bob, 10).await.unwrap();
    assert!(matches!(within(consumer.next_batch(3)).await, Some(Err(Error::Fenced { .. }))));
    assert!(within(consumer.next_batch(3)).await.is_none());
}

#[tokio::test]
async fn invalid_batch_sends_nothing_and_rejected_batch_names_its_messages() {
    let cluster = Cluster::new(1).await;
    let client = start(settings(&cluster)).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    let oversized = vec![0; restante_proto::limits::PAYLOAD_BYTES_MAX + 1];
    assert!(matches!(producer.send_batch(&bob, [vec![0], oversized]).await, Err(Error::TooLarge { .. })));
    assert_eq!(producer.send_batch(&bob, Vec::<Message>::new()).await.unwrap().await, Ok(Vec::new()));
    let error = within(producer.send_batch("absent", ["a", "b"]).await.unwrap()).await.unwrap_err();
    assert_eq!(error.outcomes, vec![Err(SendRejection::NoSuchClient.into()); 2]);
    assert!(error.to_string().contains("rejected 2, not sent 0; first error, at index 0: rejected"));
    assert!(cluster.payloads("bob").is_empty());
}

#[tokio::test]
async fn closing_the_client_during_a_batch_reports_the_rest_as_not_sent() {
    let cluster = Cluster::new(1).await;
    let small = ClientSettings { max_in_flight: 2, ..settings(&cluster) };
    let client = start(small).await;
    let (alice, bob) = pair(&client).await;
    let producer = client.open_producer(&alice).await.unwrap();
    let (acks, ()) = within(futures::future::join(producer.send_batch(&bob, ["a", "b", "c"]), client.close())).await;
    let error = within(acks.unwrap()).await.unwrap_err();
    assert_eq!(error.failures().collect::<Vec<_>>(), [(2, &SendError::NotSent(AbortReason::Closed))]);
    assert_eq!(cluster.payloads("bob"), ["a", "b"]);
}

#[test]
fn batch_error_counts_each_outcome_apart() {
    let unknown = SendError::Unknown(AbortReason::Closed);
    let not_sent = SendError::NotSent(AbortReason::Closed);
    let outcomes = vec![Err(SendRejection::InboxFull.into()), Err(unknown.clone()), Err(unknown), Err(not_sent)];
    let text = crate::BatchError { outcomes }.to_string();
    assert!(text.starts_with("batch of 4: accepted 0, unknown 2, rejected 1, not sent 1;"), "{text}");
}

#[test]
fn rejection_after_a_step_with_an_effect_is_unknown() {
    let rejected = Error::Rejected(crate::ErrorCode::NoSuchQueue);
    assert_eq!(rejected.clone().for_step("redriving", false), rejected);
    assert!(matches!(rejected.for_step("redriving", true), Error::Unknown { cause: Some(_), .. }));
}
