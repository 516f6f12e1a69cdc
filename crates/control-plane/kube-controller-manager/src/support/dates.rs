//! For controllers whose keys wait for dates.

use client::{RawInformer, WorkQueue};
use tokio_util::task::AbortOnDropHandle;
use wall_clock::Timer;

/// Calls `requeue` whenever the clock is set, until the result is dropped: a queue's delays are durations, and have
/// become wrong.
///
/// Timeouts, such as a rollout's deadline or a toleration, do without this, so that a step does not cut them short.
pub(crate) fn when_clock_is_set(requeue: impl Fn() + Send + 'static) -> AbortOnDropHandle<()> {
    let mut timer = Timer::new();
    AbortOnDropHandle::new(erased::spawn(async move {
        loop {
            timer.clock_set().await;
            requeue();
        }
    }))
}

/// As [`when_clock_is_set`], for the keys of all objects of an informer.
pub(crate) fn requeue_when_clock_is_set(
    queue: &WorkQueue<String>,
    objects: &RawInformer,
) -> AbortOnDropHandle<()> {
    let (queue, objects) = (queue.clone(), objects.clone());
    when_clock_is_set(move || objects.list(None).iter().for_each(|object| queue.add(object.key())))
}
