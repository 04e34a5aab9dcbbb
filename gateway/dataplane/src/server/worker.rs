//! Starts the worker threads. Each thread has its own Tokio runtime and its own pool of backend
//! connections.

use std::io;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::Options;
use crate::upstream;

/// Starts a worker thread that runs until `stop` is cancelled. Returns the handle of the thread's
/// runtime.
pub(super) fn start_proxy_worker_thread(
    options: &Options,
    stop: CancellationToken,
) -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(32)
        .build()?;
    let handle = runtime.handle().clone();
    let allow_loopback = options.allow_loopback_names;
    std::thread::Builder::new().name("gateway".into()).spawn(move || {
        upstream::resolve::ALLOW_LOOPBACK.set(allow_loopback);
        runtime.block_on(stop.run_until_cancelled(upstream::pool::run_connection_pool_cleanup()));
    })?;
    Ok(handle)
}
