//! Tests of keys, claims and the key set cache.
