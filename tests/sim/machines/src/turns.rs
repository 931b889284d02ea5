//! Context switches between the threads of a world. Scheduling decisions are made elsewhere.
//!
//! In the portable method, one thread wakes the next and goes to sleep, which takes a fifth of a run's time.
//! Where the CPU allows it, each thread instead lends its stack and thread-local storage to the first thread
//! of its world, and sleeps until its work ends. The first thread then switches between the stacks in user
//! space. Coroutine crates cannot be used, because they do not switch thread-local storage, which tokio and
//! std rely on.
//!
//! Both methods produce the same run. With lending, a debugger shows only the running thread's stack, and
//! signal handlers are not allowed.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

/// Where a thread waits for its turn.
#[derive(Default)]
#[repr(C)]
pub struct Turn {
    /// Nonzero when the thread may run or, with lending, when its stack is lent.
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
            // SAFETY: the turn lives forever.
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

    /// Lets `next` run; the caller continues outside of the world.
    pub fn leave_to(&'static self, next: &'static Turn) {
        #[cfg(target_arch = "x86_64")]
        if lending::is_possible() {
            next.wait_for_signal();
            // SAFETY: as above; the caller's own thread sleeps in `lend`.
            return unsafe { lending::give_back(self, next) };
        }
        next.wake();
    }

    /// Avoids `Thread::unpark`, which the code under test uses.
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
        // SAFETY: the word lives longer than the call, and there is no timeout to read.
        unsafe { libc::syscall(libc::SYS_futex, self.signal.as_ptr(), operation, value, 0_usize) };
    }
}

/// Speeds up the portable method: no other core is woken, and the yielding thread can go to sleep first.
fn stay_on_one_core() {
    // SAFETY: both are plain data for which zeros are valid, and live longer than the calls. A refusal costs
    // only time.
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

    /// Pushes the callee-saved registers and stores the stack pointer in the turn at `rdi`. Then runs the
    /// given instructions, which must not touch that stack, and returns on the stack that they leave in
    /// `rsp`.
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

    /// Returns on the world's first thread when that thread switches to `own`. The calling thread sleeps
    /// until [`give_back`] is called, and resumes by returning from that call.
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

    /// Resumes `next` where it stopped.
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
