//! Describes the client of a connection, for logs and reports.

use std::cell::Ref;
use std::sync::Arc;

use super::Connection;
use crate::net::auth::Access;

impl Connection {
    /// Returns the client's authorization, or `None` for a peer or a revoked access token.
    #[inline]
    pub fn access(&self) -> Ref<'_, Option<Arc<Access>>> {
        self.access.borrow()
    }

    /// Returns the name of the protocol that the client speaks.
    #[inline]
    pub fn protocol(&self) -> &'static str {
        if self.is_redis() { "redis" } else { "binary" }
    }
}
