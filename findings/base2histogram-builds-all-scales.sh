#!/usr/bin/env bash
# base2histogram 0.2.3, a dependency of openraft 0.10: the first histogram of a process allocates about 26 MiB, which is
# never freed. It builds the lookup tables of all 16 bucket widths, although it uses only the default width of 3. A
# second histogram takes under 64 KiB.
#
# Output seen:
#   first histogram: 26 MiB; after dropping it: 26 MiB; second histogram: under 64 KiB
set -euo pipefail

expected="first histogram: 26 MiB; after dropping it: 26 MiB; second histogram: under 64 KiB"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir src

cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
base2histogram = "=0.2.3"
END

cat >src/main.rs <<'END'
use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use base2histogram::Histogram;

static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);

struct Counting;

unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.fetch_add(layout.size(), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn main() {
    let mib = |bytes: usize| (bytes + (1 << 19)) >> 20;
    let histogram = Histogram::<()>::new();
    let first = LIVE_BYTES.load(Relaxed);
    drop(histogram);
    let kept = LIVE_BYTES.load(Relaxed);
    let _histogram = Histogram::<()>::new();
    let second = if LIVE_BYTES.load(Relaxed) - kept < 64 << 10 { "under" } else { "over" };
    println!("first histogram: {} MiB; after dropping it: {} MiB; second histogram: {second} 64 KiB", mib(first), mib(kept));
}
END

seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
