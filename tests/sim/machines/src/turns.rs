//! Passes the processor from one thread of a world to the next. It must not know who is next, or why.
//!
//! The plain way is that one thread wakes the other and goes to sleep; that costs a storm a fifth of its time. Where the processor
//! allows it, each thread instead lends its stack and its thread-local values to the first thread of its world, and sleeps until it
//! ends. The first one then changes between them without the kernel. Crates for coroutines do not change thread-local values, which
//! tokio and std rest on.
//!
//! Both ways give the same run. With lending, a debugger shows the stack of the running thread only, and no signal may have a handler.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

/// Where a thread waits for its turn.
#[derive(Default)]
#[repr(C)]
pub struct Turn {
    /// Not zero when it may run; with lending, when its stack is lent.
    signal: AtomicU32,
    /// With lending: the top of its stack, where its registers are.
    stack: AtomicUsize,
}

impl Turn {
    /// Called by the first thread of a world, which has the first turn.
    pub fn take_first(&self) {
        #[cfg(target_arch = "x86_64")]
        if lending::is_possible() {
            return self.signal.store(lending::LENT, Ordering::Relaxed);
        }
        stay_on_one_core();
    }

    /// Called by each other thread when it begins; returns at its first turn.
    pub fn wait(&'static self) {
        #[cfg(target_arch = "x86_64")]
        if lending::is_possible() {
            // SAFETY: the turn lives for ever.
            return unsafe { lending::lend(self) };
        }
        self.wait_for_signal();
        self.signal.store(0, Ordering::Relaxed);
    }

    /// Lets `next` run; returns at the caller's next turn.
    pub fn pass_to(&'static self, next: &'static Turn) {
        #[cfg(target_arch = "x86_64")]
        if lending::is_possible() {
            next.wait_for_signal();
            // SAFETY: the stack of `next` is lent, and nobody runs on it.
            return unsafe { lending::change(self, next) };
        }
        next.wake();
        self.wait();
    }

    /// Lets `next` run; the caller goes on outside of the world.
    pub fn leave_to(&'static self, next: &'static Turn) {
        #[cfg(target_arch = "x86_64")]
        if lending::is_possible() {
            next.wait_for_signal();
            // SAFETY: as above; the caller's own thread sleeps in `lend`.
            return unsafe { lending::give_back(self, next) };
        }
        next.wake();
    }

    /// Not by `Thread::unpark`, which the code under test uses for itself.
    fn wake(&self) {
        self.signal.store(1, Ordering::Release);
        self.futex(libc::FUTEX_WAKE, 1);
    }

    fn wait_for_signal(&self) {
        while self.signal.load(Ordering::Acquire) == 0 {
            self.futex(libc::FUTEX_WAIT, 0);
        }
    }

    fn futex(&self, operation: i32, value: u32) {
        let operation = operation | libc::FUTEX_PRIVATE_FLAG;
        // SAFETY: the word lives longer than the call, and there is no time-out to read.
        unsafe { libc::syscall(libc::SYS_futex, self.signal.as_ptr(), operation, value, 0_usize) };
    }
}

/// Makes the plain way cheaper: no other core is woken, and who hands on the turn may go to sleep first.
fn stay_on_one_core() {
    // SAFETY: both are plain data for which zeros are valid, and live longer than the calls. A refusal costs only time.
    unsafe {
        let mut cores = std::mem::zeroed();
        libc::CPU_SET(libc::sched_getcpu().max(0) as usize, &mut cores);
        libc::sched_setaffinity(0, size_of_val(&cores), &cores);
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed());
    }
}

#[cfg(target_arch = "x86_64")]
mod lending {
    use super::Turn;

    /// Values of [`Turn::signal`].
    pub const LENT: u32 = 1;
    const GIVEN_BACK: u32 = 2;

    /// Whether the kernel lets programs set FS, the register that points to the thread-local values.
    pub fn is_possible() -> bool {
        const HWCAP2_FSGSBASE: u64 = 2;
        // SAFETY: it reads a table of the C library.
        unsafe { libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0 }
    }

    /// Leaves the registers that a call must keep on the stack, and its top in the turn at `rdi`. Then runs the given lines, which
    /// must not touch that stack, and returns on the stack that they have left in `rsp`.
    macro_rules! with_registers_saved {
        ($($line:literal,)* ; $($operand:tt)*) => {
            std::arch::naked_asm!(
                "push rbp; push rbx; push r12; push r13; push r14; push r15; rdfsbase rax; push rax",
                "mov [rdi + {stack}], rsp",
                $($line,)*
                "pop rax; wrfsbase rax; pop r15; pop r14; pop r13; pop r12; pop rbx; pop rbp; ret",
                stack = const std::mem::offset_of!(Turn, stack),
                $($operand)*
            )
        };
    }

    /// Returns on the first thread of the world, when that changes to `own`. The calling thread sleeps until [`give_back`], and
    /// returns from that.
    #[unsafe(naked)]
    pub unsafe extern "C" fn lend(own: &'static Turn) {
        with_registers_saved!(
            "mov dword ptr [rdi], {lent}",
            "mov eax, {futex}; mov esi, {wake}; mov edx, 1; syscall",
            "2: mov eax, {futex}; mov esi, {wait}; mov edx, {lent}; xor r10d, r10d; syscall",
            "cmp dword ptr [rdi], {lent}; je 2b",
            "mov rsp, [rdi + {stack}]",
            ;
            lent = const LENT,
            futex = const libc::SYS_futex,
            wake = const libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
            wait = const libc::FUTEX_WAIT | libc::FUTEX_PRIVATE_FLAG,
        )
    }

    /// Goes on where `next` has stopped.
    #[unsafe(naked)]
    pub unsafe extern "C" fn change(own: &'static Turn, next: &'static Turn) {
        with_registers_saved!("mov rsp, [rsi + {stack}]",;)
    }

    /// Like [`change`], and wakes the thread that has lent `own`.
    #[unsafe(naked)]
    pub unsafe extern "C" fn give_back(own: &'static Turn, next: &'static Turn) {
        with_registers_saved!(
            "mov rsp, [rsi + {stack}]",
            "mov dword ptr [rdi], {given_back}",
            "mov eax, {futex}; mov esi, {wake}; mov edx, 1; syscall",
            ;
            given_back = const GIVEN_BACK,
            futex = const libc::SYS_futex,
            wake = const libc::FUTEX_WAKE | libc::FUTEX_PRIVATE_FLAG,
        )
    }
}
