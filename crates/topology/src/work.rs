//! Counts the items that an operation examines, so that tests can check its complexity without a clock.

#[cfg(test)]
thread_local! {
    static EXAMINED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Counts one item. Outside of tests, it does nothing.
#[inline]
pub(crate) fn examine() {
    #[cfg(test)]
    EXAMINED.set(EXAMINED.get() + 1);
}

/// Returns the number of items that `operation` examines.
#[cfg(test)]
pub(crate) fn examined_by(operation: impl FnOnce()) -> usize {
    let before = EXAMINED.get();
    operation();
    EXAMINED.get() - before
}
