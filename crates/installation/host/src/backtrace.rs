//! Backtraces that can be read afterwards, with the symbols that a release ships separately.
//!
//! The standard library prints addresses that differ in every process, and only if a variable was set beforehand.

use std::ffi::{c_int, c_void};

const MAX_FRAMES: usize = 64;
const CONTINUE: c_int = 0;
const STOP: c_int = 5;

// glibc's `backtrace` would load a library, which a confined process cannot.
unsafe extern "C" {
    fn _Unwind_Backtrace(
        visit: extern "C" fn(*mut c_void, *mut c_void) -> c_int,
        state: *mut c_void,
    ) -> c_int;
    fn _Unwind_GetIP(frame: *mut c_void) -> usize;
}

/// The calls that led here, innermost first, as offsets in this program's file. Those in shared libraries are left out.
pub fn offsets() -> Vec<usize> {
    let mut addresses: Vec<usize> = Vec::new();
    // SAFETY: the vector outlives the call, and is what `record` expects.
    unsafe { _Unwind_Backtrace(record, (&raw mut addresses).cast()) };

    let Some(program) = load_address(record as *const () as usize) else { return Vec::new() };
    addresses.retain(|address| load_address(*address) == Some(program));

    // A return address can lie just past the end of the calling function.
    addresses.iter().map(|address| address - program - 1).collect()
}

extern "C" fn record(frame: *mut c_void, addresses: *mut c_void) -> c_int {
    // SAFETY: the unwinder passes a live frame, and the vector that `offsets` gave it.
    let (address, addresses) = unsafe { (_Unwind_GetIP(frame), &mut *addresses.cast::<Vec<usize>>()) };
    addresses.push(address);
    if addresses.len() < MAX_FRAMES { CONTINUE } else { STOP }
}

/// Where the file that contains `address` was loaded.
fn load_address(address: usize) -> Option<usize> {
    let mut file = std::mem::MaybeUninit::uninit();
    // SAFETY: `dladdr` does not read from the address, and fills `file` if it returns other than zero.
    unsafe {
        let is_known = libc::dladdr(address as *const c_void, file.as_mut_ptr()) != 0;
        is_known.then(|| file.assume_init().dli_fbase as usize)
    }
}
