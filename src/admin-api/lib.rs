//! The admin API of a node (docs/clients/http.md): its response types, an HTTP client, and a parser for `/metrics`.
//!
//! The server serializes these types and its clients deserialize them. Their doc comments become the descriptions in
//! the OpenAPI document.
//!
//! Nodes of different versions read each other's responses, and ignore unknown fields. A new field must therefore be
//! optional or have a default. A new variant of an enum is a format change, unless the enum has a fallback.

#![expect(missing_docs, reason = "fields such as `name` need no description in the OpenAPI document")]

pub mod client;
pub mod cluster;
pub mod explanation;
pub mod format;
pub mod health;
pub mod connections;
pub mod hotspots;
pub mod metrics;
pub mod quorum;
pub mod repairs;
pub mod scrub;
pub mod topology;
