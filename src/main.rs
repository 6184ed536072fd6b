//! The binary `warrenmq`: the crate `server`, with an allocator.

use tikv_jemalloc_ctl::{Access, AsName, arenas};

/// Gives memory back to the system after a backlog was drained, which the system's allocator does not.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns the free pages of all arenas to the system. jemalloc does that when the decay time of an arena is set to zero. After any
/// other value, it leaves the work to its background thread, which is seconds late.
fn purge_allocator() {
    let Ok(mut key) = b"arena.0.dirty_decay_ms\0".name().mib::<[usize; 3]>() else { return };
    for arena in 0..arenas::narenas::read().unwrap_or(0) {
        key[1] = arena as usize;
        // An arena that no thread has used yet has no decay time.
        let _ = key.read().and_then(|decay_ms: isize| key.write(0_isize).and_then(|()| key.write(decay_ms)));
    }
}

fn main() -> std::process::ExitCode {
    runtime::memory::set_allocator_purge(purge_allocator);
    server::main(env!("WARRENMQ_BUILD_COMMIT"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_purge_returns_freed_memory_at_once() {
        const BUFFERS: u64 = 5000;
        const BYTES: u64 = 20_000;
        let resident = || runtime::memory::resident_bytes().expect("Linux reports it");
        let buffers: Vec<_> = (0..BUFFERS).map(|_| vec![1_u8; BYTES as usize]).collect();
        let before = resident();
        drop(std::hint::black_box(buffers));
        purge_allocator();
        assert!(resident() < before - BUFFERS * BYTES * 9 / 10, "{} of {before} bytes remain", resident());
    }
}
