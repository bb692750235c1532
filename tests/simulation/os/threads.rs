//! Runs real threads one at a time. A thread runs until it would block; the seed then chooses the next one.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{Process, interpose, lock, meter, now, random};

/// A thread that yields this often without a wait spins for something that takes time.
const YIELDS_MAX: u32 = 100;

/// The threads that have not ended. The first is the driver.
static THREADS: Mutex<Vec<Entry>> = Mutex::new(Vec::new());
/// A digest of every choice of a thread, and its time.
static TRACE: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CURRENT: Cell<Option<&'static Thread>> = const { Cell::new(None) };
    static PROCESS: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
    static YIELDS: Cell<u32> = const { Cell::new(0) };
}

/// Leaked, because a simulated thread never exits: its exit would run beside the next thread.
pub(super) struct Thread {
    /// A real futex, which is 1 while the thread may run.
    turn: AtomicU32,
}

struct Entry {
    thread: &'static Thread,
    handle: libc::pthread_t,
    process: Option<Arc<Process>>,
    wait: Wait,
}

#[derive(Clone, Copy, PartialEq)]
enum Wait {
    Ready,
    /// Until a wake-up of this address, or this time.
    For(usize, Duration),
    /// Until no other thread can run.
    Dying,
    /// Until no other thread can run, or is dying.
    Idle,
}

impl Entry {
    fn can_run(&self, now: Duration) -> bool {
        let is_stopped = |it: &Arc<Process>| {
            it.is_frozen.load(Ordering::Relaxed) || it.is_dead.load(Ordering::Relaxed)
        };
        let is_due = match self.wait {
            Wait::Ready => true,
            Wait::For(_, deadline) => deadline <= now,
            Wait::Dying | Wait::Idle => false,
        };
        is_due && !self.process.as_ref().is_some_and(is_stopped)
    }
}

/// Makes the calling thread the driver of a simulation. The threads that it starts are simulated too.
pub(crate) fn run(seed: u64) {
    random().seed(seed);
    CURRENT.set(Some(add(0)));
}

pub(super) fn is_simulated() -> bool {
    CURRENT.get().is_some()
}

/// The process of the calling thread; `None` for the driver.
pub(crate) fn process() -> Option<Arc<Process>> {
    is_simulated().then(|| PROCESS.with_borrow(Clone::clone))?
}

/// Moves the calling thread, and those that it starts from now on, into `process`.
pub(crate) fn enter(process: Option<Arc<Process>>) {
    with_own(|own| own.process.clone_from(&process));
    PROCESS.set(process);
}

/// Takes the calling thread out of the simulation, which then stops.
pub(crate) fn leave() {
    CURRENT.set(None);
}

/// Runs the other threads until all of them wait.
pub(crate) fn run_others() {
    let is_dead = |it: &Arc<Process>| it.is_dead.load(Ordering::Relaxed);
    lock(&THREADS).retain(|it| !it.process.as_ref().is_some_and(is_dead));
    switch(Wait::Idle);
}

/// Kills the calling thread's process once its other threads wait. One that died at any point could hold sled's lock, which all nodes share.
pub(crate) fn die() {
    switch(Wait::Dying);
    let process = process().expect("a thread of a node");
    process.is_dead.store(true, Ordering::Relaxed);
    switch(Wait::Ready);
}

pub(crate) fn trace() -> u64 {
    TRACE.load(Ordering::Relaxed)
}

/// Registers a thread that the caller has started. It must call [`Thread::begin`] first.
pub(super) fn add(handle: libc::pthread_t) -> &'static Thread {
    let thread = Box::leak(Box::new(Thread { turn: 0.into() }));
    lock(&THREADS).push(Entry {
        thread,
        handle,
        process: process(),
        wait: Wait::Ready,
    });
    thread
}

impl Thread {
    pub(super) fn set_handle(&'static self, handle: libc::pthread_t) {
        with(self, |entry| entry.handle = handle);
    }

    /// Waits for the thread's first turn.
    pub(super) fn begin(&'static self) {
        self.await_turn();
        CURRENT.set(Some(self));
        PROCESS.set(with(self, |entry| entry.process.clone()));
    }

    fn await_turn(&self) {
        while self.turn.swap(0, Ordering::Acquire) == 0 {
            interpose::real_futex(&self.turn, libc::FUTEX_WAIT, 0);
        }
    }

    fn give_turn(&self) {
        self.turn.store(1, Ordering::Release);
        interpose::real_futex(&self.turn, libc::FUTEX_WAKE, 1);
    }
}

/// Ends the calling thread for the simulation.
pub(super) fn end() -> ! {
    let own = own();
    wake(with_own(|own| own.handle) as usize, usize::MAX);
    lock(&THREADS).retain(|it| !std::ptr::eq(it.thread, own));
    choose().give_turn();
    loop {
        own.await_turn();
    }
}

pub(super) fn join(handle: libc::pthread_t) {
    while lock(&THREADS).iter().any(|it| it.handle == handle) {
        wait(handle as usize, Duration::MAX);
    }
}

/// Waits for a [`wake`] of `address`. Returns false at `deadline`.
pub(super) fn wait(address: usize, deadline: Duration) -> bool {
    YIELDS.set(0);
    switch(Wait::For(address, deadline)) == Wait::Ready
}

/// Wakes up to `count` of the threads that wait for `address`, and returns how many.
pub(super) fn wake(address: usize, count: usize) -> usize {
    let mut threads = lock(&THREADS);
    let waiting = threads
        .iter_mut()
        .filter(|it| matches!(it.wait, Wait::For(at, _) if at == address));
    waiting.take(count).map(|it| it.wait = Wait::Ready).count()
}

pub(super) fn sleep(time: Duration) {
    wait(0, now() + time);
}

pub(super) fn yield_now() {
    match YIELDS.replace(YIELDS.get() + 1) {
        ..YIELDS_MAX => drop(switch(Wait::Ready)),
        _ => sleep(Duration::from_nanos(1)),
    }
}

/// Lets other threads run until this one is chosen again. Returns `Ready` if it was woken.
fn switch(wait: Wait) -> Wait {
    meter::pause(|| {
        let own = own();
        with(own, |entry| entry.wait = wait);
        let next = choose();
        if !std::ptr::eq(next, own) {
            next.give_turn();
            own.await_turn();
        }
        with(own, |entry| std::mem::replace(&mut entry.wait, Wait::Ready))
    })
}

fn choose() -> &'static Thread {
    let (threads, now) = (lock(&THREADS), now());
    let runnable = || threads.iter().enumerate().filter(|(_, it)| it.can_run(now));
    let count = runnable().count();
    let chosen = runnable().nth(random().usize(..count.max(1)));
    let dying = || {
        threads
            .iter()
            .enumerate()
            .find(|(_, it)| it.wait == Wait::Dying)
    };
    let (index, entry) = chosen.or_else(dying).unwrap_or_else(|| (0, &threads[0]));
    let step = (now.as_millis() as u64) << 16 | index as u64;
    TRACE.store(
        (trace() ^ step).wrapping_mul(0x0100_0000_01b3),
        Ordering::Relaxed,
    );
    entry.thread
}

fn own() -> &'static Thread {
    CURRENT.get().expect("a simulated thread")
}

fn with_own<T>(change: impl FnOnce(&mut Entry) -> T) -> T {
    with(own(), change)
}

fn with<T>(thread: &Thread, change: impl FnOnce(&mut Entry) -> T) -> T {
    let mut threads = lock(&THREADS);
    let entry = threads
        .iter_mut()
        .find(|it| std::ptr::eq(it.thread, thread));
    change(entry.expect("a thread that has not ended"))
}
