//! The code of `docs/how-to/use-rust.md`: retains a topic, replays it, and reads it through a cursor.
//!
//! Start a cluster, then run `cargo run --example replay_events`. `RESTANTE_SERVERS` names the servers.

use std::time::Duration;

use restante_client::{Client, Delivery, Error, Message, Outgoing, QueueOptions, RetentionOptions, Start, TopicEvent};

fn text(message: &Delivery) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}

/// Runs the example.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Error> {
    let servers = std::env::var("RESTANTE_SERVERS").unwrap_or_else(|_| "127.0.0.1:8080".into());
    let client = Client::connect(servers.split(',')).await?;

    let orders = client.topic("orders");
    orders.retain(RetentionOptions::new().max_age(Duration::from_secs(7 * 24 * 3600))).await?;
    for order in ["3 chairs", "1 table", "2 lamps"] {
        let ack = client.publish("orders", order).await?;
        println!("published at offset {}", ack.offset);
    }

    let mut reader = orders.read(Start::Earliest).await?;
    while !reader.is_caught_up() {
        match reader.next().await.ok_or(Error::Closed)?? {
            TopicEvent::Message(order) => println!("replayed {}: {}", order.offset, text(&order)),
            TopicEvent::Missed(count) => println!("{count} orders were removed before they were read"),
            TopicEvent::Moved(_) => unreachable!("only a cursor can be moved"),
        }
    }

    let mut billing = orders.cursor("billing", Start::Earliest).await?;
    if let Some(TopicEvent::Message(order)) = billing.next().await.transpose()? {
        println!("billed: {}", text(&order));
        order.ack();
    }
    billing.close().await?;
    println!("lag: {}", orders.cursor_info("billing").await?.stats.ready);

    client.queue("invoices").create(QueueOptions::new()).await?;
    let mut billing = orders.cursor("billing", Start::Earliest).await?;
    while !billing.is_caught_up() {
        if let TopicEvent::Message(order) = billing.next().await.ok_or(Error::Closed)?? {
            order.ack_and_send([Outgoing::to_queue("invoices", format!("invoice for {}", text(&order)))]).await?;
        }
    }
    billing.close().await?;
    println!("invoices: {}", client.queue("invoices").info().await?.stats.ready);

    orders.move_cursor("billing", Start::Earliest).await?;
    println!("lag: {}", orders.cursor_info("billing").await?.stats.ready);

    let prices = client.topic("prices");
    prices.retain(RetentionOptions::new().last_per_key()).await?;
    for (product, price) in [("chair", "40"), ("table", "120"), ("chair", "45")] {
        client.publish("prices", Message::new(price).key(product)).await?;
    }

    let mut reader = prices.read(Start::Earliest).await?;
    while !reader.is_caught_up() {
        if let TopicEvent::Message(price) = reader.next().await.ok_or(Error::Closed)?? {
            println!("{} costs {}", price.key().unwrap_or_default(), text(&price));
        }
    }

    orders.delete().await?;
    prices.delete().await?;
    client.queue("invoices").delete().await?;
    client.close().await;
    Ok(())
}
