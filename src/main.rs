//! The binary `warrenmq`: the crate `server`, with an allocator.

/// Gives memory back to the system after a backlog was drained, which the system's allocator does not.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    server::main()
}
