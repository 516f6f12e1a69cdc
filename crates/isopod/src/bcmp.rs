//! Replaces glibc's `bcmp`, which the compiler calls to test strings for equality.
//!
//! With AVX-512, glibc reads its arguments even if they are empty, through a mask. An empty `String` points to no mapped page, and the CPU
//! takes over 100 ns to suppress that fault, against 3 ns for other short strings. Empty names are common: the core group, no subresource, no node.

use std::ffi::{c_int, c_void};

/// # Safety
///
/// Both pointers must be readable for `length` bytes.
// Inlined into a test for equality, the call of `memcmp` would be compiled to one of `bcmp` again.
#[inline(never)]
#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(a: *const c_void, b: *const c_void, length: usize) -> c_int {
    if length == 0 {
        return 0;
    }
    // SAFETY: `memcmp` has the same contract.
    unsafe { libc::memcmp(a, b, length) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_given_length_is_compared() {
        let (a, b) = (b"pods/status", b"pods/binding");
        for length in 0..=a.len() {
            // SAFETY: neither is shorter than `length`.
            let equal = unsafe { bcmp(a.as_ptr().cast(), b.as_ptr().cast(), length) } == 0;
            assert_eq!(equal, length <= "pods/".len(), "{length}");
        }
    }
}
