//! The queues of one priority level: shuffle sharding and start-time fair queuing. Pure; the caller owns the clock and
//! the waiters.
//!
//! Each queue has a second line for watches, without a limit. After a restart all clients send their watches at once,
//! and refusing one costs nearly as much as starting it, again and again. A watch that waits needs no more memory than
//! one that is open.
//!
//! A list or a new watch also needs a turn, which it keeps while its client reads. A flow can have about half as many
//! turns as its level has seats. Other requests pass those that wait for a turn, so no client's reading delays them.

use std::collections::VecDeque;
use std::time::Duration;

/// The estimated duration of a request, used only for ordering.
const EXPECTED_SECONDS: f64 = 0.06;

/// A level has as many turns as this number of flows can take. That bounds the work after a restart.
const FULL_HANDS_MAX: usize = 4;

struct Waiter<T> {
    demand: Demand,
    token: T,
}

struct Queue<T> {
    waiting: VecDeque<Waiter<T>>,
    watches: VecDeque<Waiter<T>>,
    /// Whether the request that began last was a watch. The two lines take turns.
    was_watch: bool,
    /// When, in virtual time, the queue's next request may begin.
    start: f64,
    executing: u32,
    /// The number of lists and watches that have a turn.
    turns: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        let (waiting, watches) = Default::default();
        Queue { waiting, watches, was_watch: false, start: 0.0, executing: 0, turns: 0 }
    }
}

impl<T> Queue<T> {
    fn len(&self) -> usize {
        self.waiting.len() + self.watches.len()
    }

    fn is_idle(&self) -> bool {
        self.len() == 0 && self.executing == 0
    }

    fn is_watch_next(&self) -> bool {
        self.waiting.is_empty() || !self.was_watch && !self.watches.is_empty()
    }

    /// The request that is next. Without a free turn, that is the first request that needs none.
    fn front(&self, has_free_turn: bool) -> Option<&Waiter<T>> {
        if has_free_turn && self.is_watch_next() {
            return self.watches.front();
        }
        self.waiting.get(self.first_waiting(has_free_turn)?)
    }

    /// Removes the request that [`Queue::front`] returns.
    fn pop(&mut self, has_free_turn: bool) -> Option<Waiter<T>> {
        self.was_watch = has_free_turn && self.is_watch_next();
        if self.was_watch {
            return self.watches.pop_front();
        }
        self.waiting.remove(self.first_waiting(has_free_turn)?)
    }

    fn first_waiting(&self, has_free_turn: bool) -> Option<usize> {
        self.waiting.iter().position(|waiter| has_free_turn || !waiter.demand.needs_turn())
    }
}

/// What a request asks of its priority level.
#[derive(Clone, Copy)]
pub enum Demand {
    Seats(u32),
    /// A list, which takes this many seats.
    List(u32),
    /// The beginning of a watch, which takes one seat.
    Watch,
}

impl Demand {
    pub fn seats(self) -> u32 {
        match self {
            Demand::Seats(seats) | Demand::List(seats) => seats,
            Demand::Watch => 1,
        }
    }

    pub fn needs_turn(self) -> bool {
        matches!(self, Demand::List(_) | Demand::Watch)
    }
}

pub struct Queues<T> {
    queues: Vec<Queue<T>>,
    /// How many of the queues take new requests. The others are left from an earlier configuration.
    open: usize,
    hand_size: usize,
    length_max: usize,
    /// Virtual time: when the request that was dispatched last began.
    now: f64,
    waiting: usize,
    /// The turns that are taken in all queues.
    turns: usize,
    /// The most turns of one queue.
    queue_turns_max: usize,
}

impl<T> Default for Queues<T> {
    fn default() -> Queues<T> {
        Queues {
            queues: Vec::new(),
            open: 0,
            hand_size: 1,
            length_max: 0,
            now: 0.0,
            waiting: 0,
            turns: 0,
            queue_turns_max: 1,
        }
    }
}

pub enum Entered {
    /// The request executes, accounted to a queue if the level has any.
    Runs(Option<usize>),
    Waits(usize),
    Full,
}

impl<T> Queues<T> {
    /// Sets the number of queues (0 disables queuing), the hand size, the queue length limit and the level's seats.
    pub fn set(&mut self, queues: usize, hand_size: usize, length_max: usize, seats: u32) {
        // Queues in use stay until they are empty; their requests are dispatched as usual.
        if queues > self.queues.len() {
            self.queues.resize_with(queues, Queue::default);
        } else {
            while self.queues.len() > queues
                && self.queues.last().is_some_and(|queue| queue.is_idle() && queue.turns == 0)
            {
                self.queues.pop();
            }
        }
        self.open = queues;
        self.hand_size = hand_size.clamp(1, queues.max(1));
        self.length_max = length_max;
        self.queue_turns_max = (seats as usize).div_ceil(2 * self.hand_size).max(1);
    }

    fn has_free_turn(&self, i: usize) -> bool {
        self.queues[i].turns < self.queue_turns_max
            && self.turns < FULL_HANDS_MAX * self.hand_size * self.queue_turns_max
    }

    pub fn waiting(&self) -> usize {
        self.waiting
    }

    /// The queue in the flow's hand with the least load in the request's line.
    fn choose(&self, flow: u64, demand: Demand) -> Option<usize> {
        let dealt = deal(flow, self.open, self.hand_size);
        dealt.into_iter().min_by_key(|i| {
            let queue = &self.queues[*i];
            let ahead = match demand {
                Demand::Watch => queue.watches.len(),
                _ => queue.waiting.iter().map(|w| w.demand.seats() as usize).sum(),
            };
            let lacks_turn = demand.needs_turn() && queue.turns >= self.queue_turns_max;
            (lacks_turn, ahead + queue.executing as usize, *i)
        })
    }

    /// Submits a request: it runs immediately if there is room and nothing is queued ahead of it. If it waits
    /// although there is room, the caller must try [`Queues::next`].
    pub fn enter(&mut self, flow: u64, demand: Demand, room: bool, token: T) -> Entered {
        let Some(chosen) = self.choose(flow, demand) else {
            return if room { Entered::Runs(None) } else { Entered::Full };
        };
        if room && self.waiting == 0 && (!demand.needs_turn() || self.has_free_turn(chosen)) {
            self.begin(chosen, demand);
            return Entered::Runs(Some(chosen));
        }

        let queue = &mut self.queues[chosen];
        if queue.is_idle() {
            queue.start = queue.start.max(self.now);
        }
        match demand {
            Demand::Watch => queue.watches.push_back(Waiter { demand, token }),
            _ if queue.waiting.len() >= self.length_max => return Entered::Full,
            _ => queue.waiting.push_back(Waiter { demand, token }),
        }
        self.waiting += 1;
        Entered::Waits(chosen)
    }

    fn begin(&mut self, i: usize, demand: Demand) {
        let seats = demand.seats();
        let queue = &mut self.queues[i];
        let start = queue.start.max(self.now);
        self.now = start;
        queue.start = start + f64::from(seats) * EXPECTED_SECONDS;
        queue.executing += seats;

        if demand.needs_turn() {
            queue.turns += 1;
            self.turns += 1;
        }
    }

    /// The next request to dispatch, if it fits, preceded in the result by the queue it came from.
    pub fn next(&mut self, fits: impl Fn(u32) -> bool) -> Option<(usize, Demand, T)> {
        let (i, _) = (0..self.queues.len())
            .filter_map(|i| Some((i, self.next_finish(i)?)))
            .min_by(|a, b| a.1.total_cmp(&b.1))?;
        let has_free_turn = self.has_free_turn(i);

        // A wide request blocks those behind it; otherwise it would starve.
        if !fits(self.queues[i].front(has_free_turn)?.demand.seats()) {
            return None;
        }
        let waiter = self.queues[i].pop(has_free_turn)?;
        self.waiting -= 1;
        self.begin(i, waiter.demand);
        Some((i, waiter.demand, waiter.token))
    }

    /// When, in virtual time, the next request of queue `i` would finish.
    fn next_finish(&self, i: usize) -> Option<f64> {
        let queue = &self.queues[i];
        let seats = queue.front(self.has_free_turn(i))?.demand.seats();
        Some(queue.start + f64::from(seats) * EXPECTED_SECONDS)
    }

    /// Frees the turn of a list or watch from queue `i`.
    pub fn end_turn(&mut self, i: usize) {
        let Some(queue) = self.queues.get_mut(i) else { return };
        queue.turns -= 1;
        self.turns -= 1;
    }

    /// Frees all that a request got which was cancelled just as it was dispatched.
    pub fn cancel(&mut self, i: usize, demand: Demand) {
        self.done(i, demand.seats(), Duration::ZERO);
        if demand.needs_turn() {
            self.end_turn(i);
        }
    }

    /// Records the completion of a request from queue `i`.
    pub fn done(&mut self, i: usize, seats: u32, took: Duration) {
        let Some(queue) = self.queues.get_mut(i) else { return };
        queue.executing = queue.executing.saturating_sub(seats);
        queue.start += f64::from(seats) * (took.as_secs_f64() - EXPECTED_SECONDS);
    }

    /// Removes cancelled requests from queue `i`. A watch goes only from the front, because its line can be long.
    pub fn sweep(&mut self, i: usize, gone: impl Fn(&T) -> bool) {
        let Some(queue) = self.queues.get_mut(i) else { return };
        let before = queue.len();

        queue.waiting.retain(|w| !gone(&w.token));
        while queue.watches.front().is_some_and(|w| gone(&w.token)) {
            queue.watches.pop_front();
        }
        self.waiting -= before - queue.len();
    }
}

/// `hand` different cards of a deck of `deck`, decided by a hash.
fn deal(mut hash: u64, deck: usize, hand: usize) -> Vec<usize> {
    let mut dealt: Vec<usize> = Vec::with_capacity(hand);
    for i in 0..hand.min(deck) {
        let left = (deck - i) as u64;
        let mut card = (hash % left) as usize;
        hash /= left;
        // The number among the cards not dealt yet.
        let mut sorted = dealt.clone();
        sorted.sort_unstable();
        for d in sorted {
            if card >= d {
                card += 1;
            }
        }
        dealt.push(card);
    }
    dealt
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shuffle_sharding_picks_distinct_queues() {
        for hash in [0, 1, 7, 12_345_678_901, u64::MAX] {
            let mut hand = deal(hash, 64, 6);
            hand.sort_unstable();
            hand.dedup();
            assert_eq!(hand.len(), 6);
            assert!(hand.iter().all(|c| *c < 64));
        }
        assert_eq!(deal(5, 2, 6).len(), 2);
    }

    #[test]
    fn flows_take_turns() {
        let mut queues = Queues::default();
        queues.set(8, 1, 50, 10);
        // One flow sends twenty requests before another sends two.
        for i in 0..20 {
            assert!(matches!(queues.enter(1, Demand::Seats(1), false, ("greedy", i)), Entered::Waits(1)));
        }
        for i in 0..2 {
            assert!(matches!(queues.enter(2, Demand::Seats(1), false, ("modest", i)), Entered::Waits(2)));
        }
        let order: Vec<&str> =
            std::iter::from_fn(|| queues.next(|_| true)).map(|(_, _, (who, _))| who).collect();
        assert_eq!(order.iter().rposition(|who| *who == "modest"), Some(3));
        assert_eq!(queues.waiting(), 0);
    }

    #[test]
    fn wide_requests_are_not_overtaken() {
        let mut queues = Queues::default();
        queues.set(1, 1, 50, 10);
        queues.enter(0, Demand::Seats(5), false, "wide");
        queues.enter(0, Demand::Seats(1), false, "narrow");
        assert!(queues.next(|seats| seats <= 2).is_none());
        assert_eq!(queues.next(|_| true).unwrap().2, "wide");
        queues.sweep(0, |token| *token == "narrow");
        assert_eq!(queues.waiting(), 0);
        assert!(matches!(queues.enter(0, Demand::Seats(1), true, "next"), Entered::Runs(Some(0))));
    }

    #[test]
    fn a_crowd_of_watches_is_neither_refused_nor_keeps_other_requests_out() {
        let mut queues = Queues::default();
        queues.set(1, 1, 2, 10);
        for _ in 0..1000 {
            assert!(matches!(queues.enter(0, Demand::Watch, false, "watch"), Entered::Waits(0)));
        }
        let entered = [(); 3].map(|()| queues.enter(0, Demand::Seats(1), false, "write"));
        assert!(matches!(entered, [Entered::Waits(0), Entered::Waits(0), Entered::Full]));

        let order = [(); 5].map(|()| queues.next(|_| true).unwrap().2);
        assert_eq!(order, ["watch", "write", "watch", "write", "watch"]);

        queues.sweep(0, |_| true);
        assert_eq!(queues.waiting(), 0);
    }

    /// Sends 2,000 watches and lists of a flow, and returns how many get a turn.
    fn flood(queues: &mut Queues<&'static str>, flow: u64) -> usize {
        let demands = [Demand::Watch, Demand::List(1)].into_iter().cycle().take(2000);
        for demand in demands {
            queues.enter(flow, demand, false, "flood");
        }
        std::iter::from_fn(|| queues.next(|_| true)).count()
    }

    #[test]
    fn one_flow_leaves_turns_for_the_others() {
        let mut queues = Queues::default();
        queues.set(128, 6, 50, 240);
        assert_eq!(flood(&mut queues, 0), 120);

        // This flow shares five of its six queues with the flood.
        queues.enter(6, Demand::List(1), true, "list");
        assert_eq!(queues.next(|_| true).unwrap().2, "list");
    }

    #[test]
    fn other_requests_pass_those_that_wait_for_a_turn() {
        let mut queues = Queues::default();
        queues.set(8, 1, 2000, 10);
        assert_eq!((0..8).map(|flow| flood(&mut queues, flow)).sum::<usize>(), 20);

        queues.enter(0, Demand::Seats(1), true, "lease");
        assert_eq!(queues.next(|_| true).unwrap().2, "lease");
        assert!(queues.next(|_| true).is_none());

        // A free turn goes to a flow that has had none.
        queues.end_turn(0);
        assert_eq!(queues.next(|_| true).unwrap().0, 4);
        assert!(queues.next(|_| true).is_none());
    }

    #[test]
    fn a_level_without_queues_refuses_watches_too() {
        assert!(matches!(Queues::default().enter(0, Demand::Watch, false, ()), Entered::Full));
    }

    #[test]
    fn a_removed_queue_is_drained_and_takes_no_new_requests() {
        let mut queues = Queues::default();
        queues.set(1, 1, 50, 10);
        queues.enter(0, Demand::Seats(1), false, "early");

        queues.set(0, 1, 50, 10);
        assert!(matches!(queues.enter(0, Demand::Seats(1), false, "late"), Entered::Full));
        assert_eq!(queues.next(|_| true).unwrap().2, "early");
    }
}
