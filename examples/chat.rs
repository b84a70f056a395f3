//! A chat that survives the death of a server: no line is lost, repeated or reordered.
//!
//! Start a cluster, then run `cargo run --example chat alice` and `cargo run --example chat bob` in two terminals. Type
//! lines, and meanwhile `kill -9` one of the servers. Ctrl-D leaves, and what is said afterwards waits in your inbox.
//! `RESTANTE_SERVERS` names the servers.

use restante_client::{Client, Consumer, Message, Producer};
use tokio::io::{AsyncBufReadExt as _, BufReader, stdin};

const ROOM: &str = "chat";

type Failure = Box<dyn std::error::Error>;

/// Publishes each typed line. The client resends it through a failover, and the cluster stores it once.
async fn speak(producer: Producer, goodbye: &str) -> Result<(), Failure> {
    producer.publish(ROOM, "(joined)").await?.await?;
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        producer.publish(ROOM, line).await?.await?;
    }
    producer.publish(ROOM, Message::new("(left)").header("goodbye", goodbye)).await?.await?;
    Ok(producer.close().await?)
}

/// Shows the inbox's messages, up to this run's own last one.
async fn listen(mut consumer: Consumer, goodbye: &str) -> Result<(), Failure> {
    while let Some(message) = consumer.next().await {
        let message = message?;
        println!("{}: {}", message.from, String::from_utf8_lossy(&message.payload));
        message.ack();
        if message.header("goodbye") == Some(goodbye) {
            break;
        }
    }
    Ok(consumer.close().await?)
}

/// Takes part in the chat as `name`, until the end of the input.
#[tokio::main(flavor = "current_thread")]
pub async fn chat(name: &str) -> Result<(), Failure> {
    let servers = std::env::var("RESTANTE_SERVERS").unwrap_or_else(|_| "127.0.0.1:8080,127.0.0.1:8081".into());
    let client = Client::connect(servers.split(',')).await?;
    client.ensure_registered(name).await?;
    client.subscribe(name, ROOM).await?;

    let producer = client.open_producer(name).await?;
    let consumer = client.consume(name, 256).await?;
    let goodbye = std::process::id().to_string();
    futures::try_join!(speak(producer, &goodbye), listen(consumer, &goodbye))?;
    client.close().await;
    Ok(())
}

fn main() -> Result<(), Failure> {
    chat(&std::env::args().nth(1).ok_or("usage: cargo run --example chat NAME")?)
}
