//! A deterministic watch channel.
//!
//! `tokio::sync::watch` wakes receivers in an order chosen by tokio's own RNG, so a simulation that used it would not
//! be reproducible.

pub use openraft_rt::watch::WatchReceiver as Watched;

/// The watch implementation, for openraft's runtime configuration.
pub type Watch = openraft_rt_sim::SimWatch;
/// The sending half of a [`watch`] channel.
pub type WatchSender<T> = openraft_rt_sim::SimWatchSender<T>;
/// The receiving half of a [`watch`] channel.
pub type WatchReceiver<T> = openraft_rt_sim::SimWatchReceiver<T>;

/// Creates a channel that holds the latest value sent, starting with `value`.
pub fn watch<T: Send + Sync + 'static>(value: T) -> (WatchSender<T>, WatchReceiver<T>) {
    <Watch as openraft_rt::watch::Watch>::channel(value)
}
