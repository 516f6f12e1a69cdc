//! Tells a component that nobody waits to take over from it.

use std::sync::Arc;

/// Whether the holder of a Lease is alone in its cluster at this moment. It then holds the Lease for longer and renews
/// it less often, because each renewal is a synced write. By default, it never is.
#[derive(Clone, Default)]
pub struct Alone(Option<Arc<dyn Fn() -> bool + Send + Sync>>);

impl Alone {
    /// `is_alone` is called every few seconds, and must not block.
    pub fn when(is_alone: impl Fn() -> bool + Send + Sync + 'static) -> Alone {
        Alone(Some(Arc::new(is_alone)))
    }

    /// The answer for this moment: a server or a node may join at any time.
    pub fn is_now(&self) -> bool {
        self.0.as_ref().is_some_and(|is_alone| is_alone())
    }

    pub(crate) fn is_possible(&self) -> bool {
        self.0.is_some()
    }
}

impl std::fmt::Debug for Alone {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Alone")
    }
}
