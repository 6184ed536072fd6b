//! What a simulation of nodes sets on its thread: the clock, and how long work in the background takes. A real node sets nothing of it.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::time::Instant;

type Draw = Box<dyn FnMut() -> Duration>;

thread_local! {
    static CLOCK: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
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

/// At that instant of the runtime it was so many milliseconds since 1970. `None`: the time is the system's.
pub fn set_clock(start: Option<(Instant, u64)>) {
    CLOCK.set(start);
}

pub(crate) fn is_on() -> bool {
    DRAW.with_borrow(Option::is_some)
}

pub(crate) fn work_duration() -> Option<Duration> {
    FIXED.get().or_else(|| DRAW.with_borrow_mut(|draw| draw.as_mut().map(|draw| draw())))
}

pub(crate) fn now_ms() -> Option<u64> {
    let (instant, start_ms) = CLOCK.get()?;
    Some(start_ms + u64::try_from(instant.elapsed().as_millis()).expect("a story takes minutes"))
}
