//! Tests of the pure session.
