//! What a simulation of nodes sets on its thread: the clock, and how long work in the background takes. A real node sets nothing of it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;

use crate::clock::Offset;

type Draw = Box<dyn FnMut() -> Duration>;

thread_local! {
    static CLOCK: RefCell<Option<Rc<Clock>>> = const { RefCell::new(None) };
    static DRAW: RefCell<Option<Draw>> = const { RefCell::new(None) };
    static FIXED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// This thread is a simulation's from now on. `draw` says how long the next work in the background takes.
pub fn begin(draw: impl FnMut() -> Duration + 'static) {
    DRAW.set(Some(Box::new(draw)));
}

/// Work that begins from now on takes so long. `None`: as long as is drawn for it.
pub fn fix_work_duration(duration: Option<Duration>) {
    FIXED.set(duration);
}

/// The system clock of a simulated node, and the node's reaction to its steps.
#[derive(Debug)]
pub struct Clock {
    start: Instant,
    start_ms: u64,
    error_ms: Cell<i64>,
    offset: Offset,
}

impl Clock {
    /// A clock that shows `start_ms` milliseconds since 1970 now, and advances with the current runtime.
    pub fn new(start_ms: u64) -> Rc<Self> {
        Rc::new(Self { start: Instant::now(), start_ms, error_ms: Cell::new(0), offset: Offset::new() })
    }

    /// Makes the system clock wrong by this many milliseconds.
    pub fn set_error(&self, error_ms: i64) {
        self.error_ms.set(error_ms);
    }

    fn now_ms(&self) -> u64 {
        let elapsed_ms = u64::try_from(self.start.elapsed().as_millis()).expect("a simulation takes minutes");
        self.offset.follow(elapsed_ms, (self.start_ms + elapsed_ms).saturating_add_signed(self.error_ms.get()))
    }
}

/// Sets the clock of this thread. `None` selects the real one.
pub fn set_clock(clock: Option<&Rc<Clock>>) {
    CLOCK.set(clock.cloned());
}

pub(crate) fn is_on() -> bool {
    DRAW.with_borrow(Option::is_some)
}

pub(crate) fn work_duration() -> Option<Duration> {
    FIXED.get().or_else(|| DRAW.with_borrow_mut(|draw| draw.as_mut().map(|draw| draw())))
}

pub(crate) fn now_ms() -> Option<u64> {
    CLOCK.with_borrow(|clock| clock.as_deref().map(Clock::now_ms))
}
