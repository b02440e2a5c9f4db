//! Reverse name lookups, which the standard library lacks.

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
