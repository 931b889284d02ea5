//! Replacements for the libc functions that nodes and clients use for waiting, clocks, random bytes, the
//! network and the disk. `nm -Du quorumfs-node` lists the functions in use.
//!
//! The replacements only decode arguments and encode results; the simulated world does the work. The kernel
//! does not know simulated descriptors, so a function that is missing here fails with EBADF.
//!
//! Safety: each replacement has the same requirements on its arguments as the libc function.

use std::ffi::{c_int, c_void};

use crate::world::{DESCRIPTOR_FIRST, Reply};

/// Calls the C library's own function.
macro_rules! real {
    ($name:ident($($argument:ident: $type:ty),*) -> $returned:ty) => {{
        use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};
        // A `OnceLock` cannot be used, because it may block in one of the replaced functions.
        static FOUND: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());
        if FOUND.load(Relaxed).is_null() {
            FOUND.store(libc::dlsym(libc::RTLD_NEXT, concat!(stringify!($name), "\0").as_ptr().cast()), Relaxed);
        }
        type Function = unsafe extern "C" fn($($type),*) -> $returned;
        std::mem::transmute::<*mut std::ffi::c_void, Function>(FOUND.load(Relaxed))($($argument),*)
    }};
}

/// Defines replacements for libc functions. The closure handles calls from simulated threads for which the
/// condition holds.
///
/// A variadic function is declared with its longest argument list, because Linux passes integers the same way
/// in both cases.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $returned:ty $(where $condition:expr)? => $answer:expr;)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $returned {
            // SAFETY: see the module.
            unsafe {
                if $($condition &&)? let Some(call) = crate::scheduler::Call::begin() {
                    return crate::calls::answer(call, $answer);
                }
                real!($name($($argument: $type),*) -> $returned)
            }
        }
    )*};
}

mod descriptors;
mod files;
mod sockets;
mod threads;

/// The return type of a libc function.
trait Returned {
    const FAILED: Self;
    fn of(value: usize) -> Self;
}

impl Returned for c_int {
    const FAILED: c_int = -1;
    fn of(value: usize) -> c_int {
        value as c_int
    }
}

impl Returned for isize {
    const FAILED: isize = -1;
    fn of(value: usize) -> isize {
        value as isize
    }
}

impl Returned for *mut c_void {
    const FAILED: *mut c_void = std::ptr::null_mut();
    fn of(value: usize) -> *mut c_void {
        value as *mut c_void
    }
}

fn answer<R: Returned>(
    mut call: crate::scheduler::Call,
    work: impl FnOnce(&mut crate::scheduler::Call) -> Reply,
) -> R {
    let answer = work(&mut call);
    drop(call);
    answer.map(R::of).unwrap_or_else(|errno| {
        // SAFETY: each thread has its errno.
        unsafe { *libc::__errno_location() = errno };
        R::FAILED
    })
}

fn is_simulated(descriptor: c_int) -> bool {
    descriptor >= DESCRIPTOR_FIRST
}

/// Joins the parts of a vectored write.
unsafe fn gathered(parts: *const libc::iovec, count: c_int) -> Vec<u8> {
    // SAFETY: `IoSlice` has the layout of `iovec`.
    let parts = unsafe { std::slice::from_raw_parts(parts.cast::<std::io::IoSlice<'_>>(), count as usize) };
    Vec::from_iter(parts.iter().map(|part| &**part)).concat()
}
