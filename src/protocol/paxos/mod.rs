//! Linearizable keys.

mod register;
