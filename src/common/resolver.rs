//! Name resolution in a binary that links glibc statically, as releases do.

use std::ffi::{c_char, c_int};

/// Restricts host name lookups to `/etc/hosts` and DNS, which are built in. Call it before starting threads.
///
/// For any other source in `/etc/nsswitch.conf`, such as `mdns4` or `resolve`, glibc would load the machine's plugin, which
/// is safe only with the glibc that the plugin was built for.
#[expect(unsafe_code, reason = "the standard library has no interface to the resolver's settings")]
pub fn use_built_in_sources() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    // SAFETY: this is the signature in glibc's `nss.h`, and both arguments are static C strings.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
