//! The messages that a child has yet to write to its parent.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use crate::messages::ToParent;

const EVENTS_MAX: usize = 1_000;

/// A queue that stays bounded while the parent does not read. Events have a limit. The other messages stand for the
/// child's sockets and watches, and a watch that ends before the parent has heard of it leaves none.
#[derive(Default)]
pub struct Outbox {
    messages: VecDeque<(ToParent, Option<OwnedFd>)>,
    events: usize,
}

impl Outbox {
    /// Returns false if there is no room, which happens only to an event.
    pub fn push(&mut self, message: ToParent, descriptor: Option<OwnedFd>) -> bool {
        match message {
            ToParent::Event { .. } if self.events == EVENTS_MAX => return false,
            ToParent::Event { .. } => self.events += 1,
            ToParent::Unwatch(id) => {
                let is_its_request =
                    |(queued, _): &(ToParent, _)| matches!(queued, ToParent::Watch(watch) if watch.id == id);
                if let Some(at) = self.messages.iter().position(is_its_request) {
                    self.messages.remove(at);
                    return true;
                }
            }
            _ => {}
        }

        self.messages.push_back((message, descriptor));
        true
    }

    /// Takes the oldest message.
    pub fn pop(&mut self) -> Option<(ToParent, Option<OwnedFd>)> {
        let (message, descriptor) = self.messages.pop_front()?;
        if matches!(message, ToParent::Event { .. }) {
            self.events -= 1;
        }
        Some((message, descriptor))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gate::WatchId;
    use crate::messages::Watch;

    fn watch(id: WatchId) -> ToParent {
        let (group, version, plural) = (String::new(), "v1".into(), "secrets".into());
        ToParent::Watch(Watch { id, group, version, plural, namespace: None, labels: None, fields: None })
    }

    #[test]
    fn only_the_end_of_a_watch_that_the_parent_knows_is_sent() {
        let mut outbox = Outbox::default();
        outbox.push(watch(1), None);
        outbox.pop();

        for message in [watch(2), watch(3), ToParent::Unwatch(1), ToParent::Unwatch(3)] {
            assert!(outbox.push(message, None));
        }

        std::assert_matches!(outbox.pop(), Some((ToParent::Watch(Watch { id: 2, .. }), _)));
        std::assert_matches!(outbox.pop(), Some((ToParent::Unwatch(1), _)));
        assert!(outbox.pop().is_none());
    }

    #[test]
    fn events_wait_for_room_and_keep_no_request_out() {
        let event = || ToParent::Event {
            about: Box::default(),
            is_warning: false,
            reason: String::new(),
            message: String::new(),
        };
        let mut outbox = Outbox::default();

        assert!((0..EVENTS_MAX).all(|_| outbox.push(event(), None)));
        assert!(!outbox.push(event(), None));
        assert!(outbox.push(watch(1), None));

        outbox.pop();
        assert!(outbox.push(event(), None));
    }
}
