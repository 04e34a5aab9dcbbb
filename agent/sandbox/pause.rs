//! The pause process. It is the first process of a pod, and keeps the pod's namespaces alive.
//!
//! The binary is built without the standard library. So it is only a few kilobytes large, has no
//! dependencies, and builds wherever this crate builds.
//!
//! If the pod's containers share a process namespace, this is process 1, and it reaps orphaned
//! processes. It exits on SIGTERM and SIGINT.
//!
//! The process first joins a network namespace, if the optional argument gives its path. The node
//! may itself run in a network namespace. In this way, a pod with `hostNetwork` still gets the
//! node's network.
//!
//! `seccomp.json` must allow every system call of this binary, except `setns`.
//!
//! Left out: everything that allocates, prints or can fail later.

#![no_std]
#![no_main]

use core::arch::{asm, global_asm};

const SIGINT: u64 = 2;
const SIGTERM: u64 = 15;
const SIGCHLD: u64 = 17;
const SIG_BLOCK: usize = 0;
const WNOHANG: usize = 1;
const CLONE_NEWNET: usize = 0x4000_0000;
const AT_FDCWD: usize = -100isize as usize;

// When the kernel jumps to `_start`, the stack contains `argc` and `argv`, but no return address.
// Pass the stack pointer to `main`, and align the stack for the call.
#[cfg(target_arch = "x86_64")]
global_asm!(".globl _start", "_start:", "mov rdi, rsp", "and rsp, -16", "call {main}", "ud2", main = sym main);
#[cfg(target_arch = "aarch64")]
global_asm!(".globl _start", "_start:", "mov x0, sp", "bl {main}", "brk #1", main = sym main);

#[cfg(target_arch = "x86_64")]
mod nr {
    pub const RT_SIGPROCMASK: usize = 14;
    pub const EXIT_GROUP: usize = 231;
    pub const WAIT4: usize = 61;
    pub const RT_SIGTIMEDWAIT: usize = 128;
    pub const OPENAT: usize = 257;
    pub const SETNS: usize = 308;
}

#[cfg(target_arch = "aarch64")]
mod nr {
    pub const RT_SIGPROCMASK: usize = 135;
    pub const EXIT_GROUP: usize = 94;
    pub const WAIT4: usize = 260;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const OPENAT: usize = 56;
    pub const SETNS: usize = 268;
}

/// Makes a system call with up to four arguments.
///
/// # Safety
/// The arguments must be what the call expects; pointers must be valid.
#[cfg(target_arch = "x86_64")]
unsafe fn syscall(number: usize, a: usize, b: usize, c: usize, d: usize) -> isize {
    let result: isize;
    unsafe {
        asm!("syscall", inlateout("rax") number as isize => result, in("rdi") a, in("rsi") b, in("rdx") c,
             in("r10") d, lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    result
}

/// Makes a system call with up to four arguments.
///
/// # Safety
/// The arguments must be what the call expects; pointers must be valid.
#[cfg(target_arch = "aarch64")]
unsafe fn syscall(number: usize, a: usize, b: usize, c: usize, d: usize) -> isize {
    let result: isize;
    unsafe {
        asm!("svc #0", in("x8") number, inlateout("x0") a as isize => result, in("x1") b, in("x2") c, in("x3") d,
             options(nostack));
    }
    result
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: `exit_group` takes only a number, and does not return.
        unsafe { syscall(nr::EXIT_GROUP, code, 0, 0, 0) };
    }
}

/// Joins the network namespace at `path`, which is the address of a C string.
fn join_network_namespace(path: usize) {
    // SAFETY: `path` comes from the argument vector, which lives as long as
    // the process.
    let file = unsafe { syscall(nr::OPENAT, AT_FDCWD, path, 0, 0) };
    if file < 0 {
        exit(111);
    }
    // SAFETY: `setns` takes only numbers, and no pointers.
    if unsafe { syscall(nr::SETNS, file as usize, CLONE_NEWNET, 0, 0) } < 0 {
        exit(112);
    }
}

extern "C" fn main(stack: *const usize) -> ! {
    // SAFETY: the kernel puts `argc` at the top of the stack, followed by the pointers of `argv`.
    let argument_count = unsafe { *stack };
    // SAFETY: `argv` ends with a null pointer, so its second element exists even without arguments.
    let first_argument = unsafe { *stack.add(2) };
    if argument_count > 1 {
        join_network_namespace(first_argument);
    }
    let signal_set: u64 = 1 << (SIGINT - 1) | 1 << (SIGTERM - 1) | 1 << (SIGCHLD - 1);
    let signal_set_address = &raw const signal_set as usize;
    // The kernel keeps blocked signals pending even for process 1, so no signal is lost between two
    // waits.
    //
    // SAFETY: `signal_set_address` points to a signal set of eight bytes.
    unsafe { syscall(nr::RT_SIGPROCMASK, SIG_BLOCK, signal_set_address, 0, 8) };
    loop {
        // SAFETY: `signal_set_address` points to a signal set of eight bytes, and the other
        // pointers are null.
        let signal = unsafe { syscall(nr::RT_SIGTIMEDWAIT, signal_set_address, 0, 0, 8) };
        if signal == SIGTERM as isize || signal == SIGINT as isize {
            exit(0);
        }
        // SAFETY: the pointers for the exit status and the resource usage are null.
        while unsafe { syscall(nr::WAIT4, usize::MAX, 0, WNOHANG, 0) } > 0 {}
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(113)
}
