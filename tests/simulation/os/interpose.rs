//! The libc functions that the simulation replaces. The linker prefers these definitions to libc's.
#![expect(unsafe_code, reason = "defines and calls functions of the C library")]

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_long, c_uint, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use libc::{clockid_t, off64_t, pthread_t, timespec};

use super::threads::{self, Thread, is_simulated};
use super::{EPOCH_MS, below_home, meter, now, random, true_time};

/// The monotonic clock at the start. Code that subtracts from the current instant needs a past.
const BOOTED: Duration = Duration::from_secs(1_000_000);

/// libc's function of this name.
macro_rules! real {
    ($name:literal as $type:ty) => {{
        static FOUND: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
        if FOUND.load(Relaxed).is_null() {
            FOUND.store(libc::dlsym(libc::RTLD_NEXT, $name.as_ptr()), Relaxed);
        }
        std::mem::transmute::<*mut c_void, $type>(FOUND.load(Relaxed))
    }};
}

type Start = extern "C" fn(*mut c_void) -> *mut c_void;

/// Turns off address space randomization in a child, because some hash tables take their seeds from addresses. If a sandbox refuses that,
/// the child runs all the same, and may not repeat exactly. It inherits no further descriptors, since their number shifts the addresses of
/// later allocations. The child also ends with its parent.
pub(crate) fn fix_addresses(command: &mut Command) {
    // SAFETY: the closure only makes system calls.
    unsafe {
        command.pre_exec(|| {
            libc::personality(libc::ADDR_NO_RANDOMIZE as _);
            libc::syscall(
                libc::SYS_close_range,
                3,
                c_uint::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            );
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
}

/// Keeps the calling thread and its children on the `index`th of its cores. Their threads take turns, which is quicker on one core, and they see
/// the same number of cores on every machine.
pub(crate) fn pin_to_core(index: usize) {
    // SAFETY: all-zero bytes are an empty set, and both calls get its size.
    unsafe {
        let (mut cores, bytes): (libc::cpu_set_t, _) =
            (std::mem::zeroed(), size_of::<libc::cpu_set_t>());
        libc::sched_getaffinity(0, bytes, &raw mut cores);
        if let Some(core) = (0..bytes * 8)
            .filter(|it| libc::CPU_ISSET(*it, &cores))
            .nth(index)
        {
            libc::CPU_ZERO(&mut cores);
            libc::CPU_SET(core, &mut cores);
            libc::sched_setaffinity(0, bytes, &raw const cores);
        }
    }
}

/// The CPU time of all children that have ended.
pub(crate) fn children_cpu_time() -> Duration {
    // SAFETY: all-zero bytes are a valid value, which the call overwrites.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let times = [usage.ru_utime, usage.ru_stime];
    times
        .map(|it| Duration::new(it.tv_sec as u64, it.tv_usec as u32 * 1000))
        .iter()
        .sum()
}

/// Closes the file behind a descriptor of a dead process. The number stays taken, because that process's objects still own it.
pub(super) fn revoke(descriptor: RawFd, null: &File) {
    // SAFETY: both descriptors are open.
    unsafe { libc::dup2(null.as_raw_fd(), descriptor) };
}

pub(super) fn real_futex(word: &AtomicU32, operation: c_int, value: u32) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    let arguments = [word.as_ptr() as usize, operation, value as usize, 0, 0, 0];
    // SAFETY: `word` is a live, aligned integer, and there is no timeout.
    unsafe { real_syscall(libc::SYS_futex, arguments) };
}

unsafe fn real_syscall(number: c_long, [a, b, c, d, e, f]: [usize; 6]) -> c_long {
    unsafe {
        real!(c"syscall" as unsafe extern "C" fn(c_long, ...) -> c_long)(number, a, b, c, d, e, f)
    }
}

fn fail(errno: c_int) -> c_long {
    // SAFETY: the location is the calling thread's.
    unsafe { *libc::__errno_location() = errno };
    -1
}

const fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The real function is variadic. On 64-bit Linux, integer arguments are passed in the same registers either way.
#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    unsafe {
        match number {
            libc::SYS_futex if is_simulated() => futex(a as _, b as c_int, c as u32, d as _),
            libc::SYS_getrandom => getrandom(a as _, b, c as c_uint) as c_long,
            _ => real_syscall(number, [a, b, c, d, e, f]),
        }
    }
}

/// Every lock, condition variable and channel of the standard library, parking_lot and tokio waits here.
unsafe fn futex(
    word: *const AtomicU32,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> c_long {
    // A wake-up has no such argument.
    let timeout = || unsafe { timeout.as_ref() }.map(duration);
    let deadline = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return threads::wake(word as usize, value as usize) as c_long,
        libc::FUTEX_WAIT => timeout().map(|it| now().saturating_add(it)),
        libc::FUTEX_WAIT_BITSET => timeout().map(|it| it.saturating_sub(BOOTED)),
        other => panic!("futex operation {other} is not simulated"),
    };
    if unsafe { &*word }.load(Relaxed) != value {
        return fail(libc::EAGAIN);
    }
    match threads::wait(word as usize, deadline.unwrap_or(Duration::MAX)) {
        true => 0,
        false => fail(libc::ETIMEDOUT),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    if !is_simulated() {
        let arguments = [buffer as usize, length, flags as usize, 0, 0, 0];
        return unsafe { real_syscall(libc::SYS_getrandom, arguments) } as isize;
    }
    if length > 0 {
        random().fill(unsafe { std::slice::from_raw_parts_mut(buffer, length) });
    }
    length as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if !is_simulated() {
        type Real = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;
        return unsafe { real!(c"clock_gettime" as Real)(clock, time) };
    }
    meter::note_clock_read();
    let reading = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
            let skew_ms = threads::process().map_or(0, |it| it.skew_ms.load(Relaxed));
            let epoch_ms = EPOCH_MS.saturating_add_signed(skew_ms);
            Duration::from_millis(epoch_ms) + true_time()
        }
        libc::CLOCK_BOOTTIME => BOOTED + true_time(),
        _ => BOOTED + now(),
    };
    unsafe {
        (*time).tv_sec = reading.as_secs() as _;
        (*time).tv_nsec = reading.subsec_nanos().into();
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    if !is_simulated() {
        type Real = unsafe extern "C" fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int;
        return unsafe { real!(c"clock_nanosleep" as Real)(clock, flags, time, left) };
    }
    assert_eq!(flags, 0, "a sleep until a time is not simulated");
    threads::sleep(duration(unsafe { &*time }));
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sched_yield() -> c_int {
    if !is_simulated() {
        return unsafe { real_syscall(libc::SYS_sched_yield, [0; 6]) } as c_int;
    }
    threads::yield_now();
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    handle: *mut pthread_t,
    attributes: *const c_void,
    start: Start,
    argument: *mut c_void,
) -> c_int {
    extern "C" fn simulated(launch: *mut c_void) -> *mut c_void {
        // SAFETY: made below, and never freed.
        let (thread, start, argument) = unsafe { *launch.cast::<(&Thread, Start, *mut c_void)>() };
        thread.begin();
        start(argument);
        threads::end()
    }
    type Real = unsafe extern "C" fn(*mut pthread_t, *const c_void, Start, *mut c_void) -> c_int;
    unsafe {
        let create = real!(c"pthread_create" as Real);
        if !is_simulated() {
            return create(handle, attributes, start, argument);
        }
        let thread = threads::add(0);
        let launch = Box::into_raw(Box::new((thread, start, argument)));
        let code = create(handle, attributes, simulated, launch.cast());
        assert_eq!(code, 0, "cannot start a thread");
        thread.set_handle(*handle);
        0
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
    if !is_simulated() {
        type Real = unsafe extern "C" fn(pthread_t, *mut *mut c_void) -> c_int;
        return unsafe { real!(c"pthread_join" as Real)(handle, result) };
    }
    threads::join(handle);
    0
}

/// sled has one pool of threads for all its databases, so these must outlive the node that has started them.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_setname_np(handle: pthread_t, name: *const c_char) -> c_int {
    unsafe {
        if is_simulated() && CStr::from_ptr(name).to_bytes().starts_with(b"sled-io") {
            threads::enter(None);
        }
        type Real = unsafe extern "C" fn(pthread_t, *const c_char) -> c_int;
        real!(c"pthread_setname_np" as Real)(handle, name)
    }
}

/// Hides the real machine's memory and CPU usage, which nodes report to each other. The real function is variadic, as [`syscall`] is.
#[unsafe(no_mangle)]
unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    const HIDDEN: [&CStr; 3] = [c"/proc/meminfo", c"/proc/self/cgroup", c"/proc/self/stat"];
    unsafe {
        if is_simulated() && HIDDEN.contains(&CStr::from_ptr(path)) {
            return fail(libc::ENOENT) as c_int;
        }
        real!(c"open64" as unsafe extern "C" fn(*const c_char, c_int, ...) -> c_int)(
            path, flags, mode,
        )
    }
}

/// Keeps the real name of the run's directory hidden. The standard library passes no buffer.
#[unsafe(no_mangle)]
unsafe extern "C" fn realpath(path: *const c_char, buffer: *mut c_char) -> *mut c_char {
    type Real = unsafe extern "C" fn(*const c_char, *mut c_char) -> *mut c_char;
    unsafe {
        let real = real!(c"realpath" as Real)(path, buffer);
        if is_simulated()
            && buffer.is_null()
            && !real.is_null()
            && let Some(path) =
                below_home(OsStr::from_bytes(CStr::from_ptr(real).to_bytes()).as_ref())
        {
            libc::free(real.cast());
            let path = CString::new(path.into_os_string().into_vec()).expect("a path");
            return libc::strdup(path.as_ptr());
        }
        real
    }
}

/// A node writes its process id into its lock file.
#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    match is_simulated() {
        true => 1000,
        // SAFETY: the call has no arguments.
        false => unsafe { real_syscall(libc::SYS_getpid, [0; 6]) as libc::pid_t },
    }
}

unsafe fn borrow(descriptor: c_int) -> ManuallyDrop<File> {
    ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(file: c_int, bytes: *const u8, count: usize, at: off64_t) -> isize {
    unsafe {
        if let Some(process) = threads::process() {
            if !process
                .disk
                .has_room(&borrow(file), Some(at as u64), count as u64)
            {
                return fail(libc::ENOSPC) as isize;
            }
            process.disk.before_write(&borrow(file), at as u64, count);
        }
        let arguments = [file as usize, bytes as usize, count, at as usize, 0, 0];
        real_syscall(libc::SYS_pwrite64, arguments) as isize
    }
}

/// Only files that are written from start to end use it, so a power loss needs no record of it.
#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, bytes: *const u8, count: usize) -> isize {
    unsafe {
        if threads::process().is_some_and(|it| !it.disk.has_room(&borrow(file), None, count as u64))
        {
            return fail(libc::ENOSPC) as isize;
        }
        real_syscall(
            libc::SYS_write,
            [file as usize, bytes as usize, count, 0, 0, 0],
        ) as isize
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fallocate(file: c_int, mode: c_int, at: off64_t, count: off64_t) -> c_int {
    unsafe {
        (match threads::process() {
            Some(it) if !it.disk.has_fallocate => fail(libc::EOPNOTSUPP),
            Some(it)
                if !it
                    .disk
                    .has_room(&borrow(file), Some(at as u64), count as u64) =>
            {
                fail(libc::ENOSPC)
            }
            _ => real_syscall(
                libc::SYS_fallocate,
                [
                    file as usize,
                    mode as usize,
                    at as usize,
                    count as usize,
                    0,
                    0,
                ],
            ),
        }) as c_int
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fallocate64(file: c_int, mode: c_int, at: off64_t, count: off64_t) -> c_int {
    unsafe { fallocate(file, mode, at, count) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs64(path: *const c_char, found: *mut libc::statvfs64) -> c_int {
    type Real = unsafe extern "C" fn(*const c_char, *mut libc::statvfs64) -> c_int;
    unsafe {
        let code = real!(c"statvfs64" as Real)(path, found);
        if let Some(process) = threads::process().filter(|_| code == 0) {
            (*found).f_bavail = process.disk.free_bytes() / (*found).f_frsize;
            (*found).f_bfree = (*found).f_bavail;
            (*found).f_blocks = super::disk::BYTES / (*found).f_frsize;
        }
        code
    }
}

/// Nothing is really synced, because the real machine does not lose power.
#[unsafe(no_mangle)]
unsafe extern "C" fn fsync(file: c_int) -> c_int {
    if let Some(process) = threads::process() {
        process.disk.sync(&*unsafe { borrow(file) });
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    unsafe { fsync(file) }
}
