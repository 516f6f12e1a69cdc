//! Bounds the work that variables and snippets cause for one request, and with it the size of what they make.
//!
//! A limit on the configuration alone cannot do that: the work grows with the request, and rewrites can loop.

use std::sync::atomic::{AtomicUsize, Ordering};

use http::StatusCode;

/// For the text that is written or searched. It is twice the size of all annotations of an Ingress.
const BYTES_MAX: usize = 512 << 10;

/// The request gets no further. Whatever was left undone might have refused it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the request is too long for the Ingress's snippets and variables")]
pub struct Exhausted;

impl Exhausted {
    /// The status of the answer.
    pub const STATUS: StatusCode = StatusCode::BAD_REQUEST;
}

/// The bytes that one request has spent.
#[derive(Default)]
pub struct Allowance(AtomicUsize);

impl Allowance {
    /// Once this has failed, it fails for the rest of the request.
    pub fn spend(&self, bytes: usize) -> Result<(), Exhausted> {
        let spent = self.0.load(Ordering::Relaxed).saturating_add(bytes);
        self.0.store(spent, Ordering::Relaxed);
        if self.is_exhausted() { Err(Exhausted) } else { Ok(()) }
    }

    /// Whether the request has spent more than it may.
    pub fn is_exhausted(&self) -> bool {
        self.0.load(Ordering::Relaxed) > BYTES_MAX
    }
}
