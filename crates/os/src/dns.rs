//! What the standard library lacks for name lookups.

use std::ffi::CStr;
use std::net::{IpAddr, SocketAddr};

use rustix::net::SocketAddrAny;

/// `NI_MAXHOST` of `netdb.h`.
const MAX_HOST_BYTES: usize = 1025;

/// Returns the first name that the system's resolver has for `address`. Blocks until the name server responds.
#[expect(unsafe_code, reason = "rustix does not wrap the resolver of the C library")]
pub fn host_name(address: IpAddr) -> Option<String> {
    let socket = SocketAddrAny::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; MAX_HOST_BYTES];
    // SAFETY: both pointers are valid for the lengths beside them, and the buffer for the service may be null.
    let status = unsafe {
        libc::getnameinfo(
            socket.as_ptr().cast(),
            socket.addr_len(),
            name.as_mut_ptr().cast(),
            MAX_HOST_BYTES as libc::socklen_t,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    if status != 0 {
        return None;
    }
    Some(CStr::from_bytes_until_nul(&name).ok()?.to_str().ok()?.to_owned())
}

/// Makes glibc look up hosts only in `/etc/hosts` and DNS, and users only in `/etc/passwd`. A statically linked program
/// must call this first: it crashes in the plugins that `nsswitch.conf` names, such as `myhostname` or `resolve`.
#[cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "the call has no safe wrapper"))]
pub fn avoid_plugins() {
    #[cfg(target_env = "gnu")]
    {
        unsafe extern "C" {
            fn __nss_configure_lookup(
                database: *const libc::c_char,
                services: *const libc::c_char,
            ) -> libc::c_int;
        }
        for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
            // SAFETY: both strings end with a NUL, and glibc copies what it keeps.
            let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
            debug_assert_eq!(status, 0, "glibc should know {database:?}");
        }
    }
}
