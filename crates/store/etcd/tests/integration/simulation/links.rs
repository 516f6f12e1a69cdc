//! Links that work, but are steadily slow. As with TCP, what is sent on one connection arrives whole and in order, so a
//! long message or a lost packet holds up everything behind it.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::network::Dice;

/// How long a sender takes to notice a lost packet, in addition to a round trip.
const LOSS_NOTICED_AFTER: Duration = Duration::from_millis(40);

/// The quality of the path between two members.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// In one direction.
    pub delay: Duration,
    /// The most that a message takes beyond `delay`.
    pub jitter: Duration,
    /// The share of messages that are sent a second time.
    pub loss_percent: u64,
    pub bytes_per_second: u64,
}

impl Link {
    pub fn draw(dice: &Dice) -> Link {
        let delay = Duration::from_millis(if dice.one_in(4) { dice.below(10) } else { dice.below(200) });
        Link {
            delay,
            jitter: delay * dice.below(26) as u32 / 100,
            loss_percent: dice.below(3),
            bytes_per_second: if dice.one_in(2) { 50_000 + dice.below(200_000) } else { 100_000_000 },
        }
    }

    /// The longest round trip of a short message that is not lost.
    pub fn round_trip(&self) -> Duration {
        2 * (self.delay + self.jitter)
    }

    pub fn time_to_send(&self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
    }
}

/// One direction of a connection.
#[derive(Default)]
pub struct Connection {
    /// When the last message will have left the sender.
    busy_until: Option<Instant>,
    /// Closed when the last message has arrived.
    last_arrived: Option<oneshot::Receiver<()>>,
}

impl Connection {
    /// Sends a message. The future completes when the message arrives.
    pub fn send(&mut self, link: Link, bytes: usize, dice: &Dice) -> impl Future<Output = ()> + use<> {
        let now = Instant::now();
        let sent = self.busy_until.map_or(now, |until| until.max(now)) + link.time_to_send(bytes);
        self.busy_until = Some(sent);

        let mut arrival = sent + link.delay + link.jitter * dice.below(101) as u32 / 100;
        if dice.below(100) < link.loss_percent {
            arrival += 2 * link.delay + LOSS_NOTICED_AFTER;
        }

        let (arrived, next) = oneshot::channel();
        let previous = self.last_arrived.replace(next);
        async move {
            sleep_until(arrival).await;
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            drop(arrived);
        }
    }
}
