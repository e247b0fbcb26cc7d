//! Logs who deletes keys in bulk.

use std::net::SocketAddr;

use super::auth::Access;

/// Logs that a client starts to delete all keys within `scope`, as far as its token permits.
pub(crate) fn log_bulk_delete(command: &str, scope: &str, access: Option<&Access>, from: SocketAddr) {
    tracing::warn!(command, scope, token = access.map(Access::name), %from, "bulk delete requested");
}
