//! Bridges, as far as one cluster has them: their ends, what fills a buffer, and the position.

mod ends;
mod feeds;
mod position;
