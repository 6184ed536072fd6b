//! The binary `warrenmq`: the crate `server`, with an allocator.

use tikv_jemalloc_ctl::{Access, AsName, arenas};

/// Gives memory back to the system after a backlog was drained, which the system's allocator does not.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns the free pages of all arenas to the system. jemalloc does that whenever the decay time of an arena is set.
fn purge_allocator() {
    let Ok(mut key) = b"arena.0.dirty_decay_ms\0".name().mib::<[usize; 3]>() else { return };
    for arena in 0..arenas::narenas::read().unwrap_or(0) {
        key[1] = arena as usize;
        // An arena that no thread has used yet has no decay time.
        let _ = key.read().and_then(|decay_ms: isize| key.write(decay_ms));
    }
}

fn main() -> std::process::ExitCode {
    runtime::memory::set_allocator_purge(purge_allocator);
    server::main()
}
