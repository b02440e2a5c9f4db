//! Request ids that state until when their write may be retried, so that a cluster need not keep their results for
//! longer.
//!
//! The deadline is part of the id, because every attempt must carry it. A first attempt may arrive long after its
//! retry, for example through a member that was paused.

/// Returns an id for a write that is not sent again after `deadline_s`, in seconds since the Unix epoch.
pub fn with_deadline(deadline_s: u64, random: u128) -> String {
    // Only the ids of one second must differ, so 80 bits are enough.
    format!("~{deadline_s}~{:020x}", random >> 48)
}

/// Returns an id whose result is kept for as long as there is space.
pub fn without_deadline(random: u128) -> String {
    format!("{random:032x}")
}

/// Returns the deadline of an id, if it has one.
pub fn deadline_s(id: &str) -> Option<u64> {
    let (digits, _) = id.strip_prefix('~')?.split_once('~')?;
    // An id that a program has chosen, such as `~7~a`, must not pass for one of 1970.
    let is_time =
        digits.len() >= 10 && !digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit());
    if is_time { digits.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_id_that_begins_with_a_time_between_tildes_has_a_deadline() {
        for time_s in [1_798_761_600, u64::MAX] {
            assert_eq!(deadline_s(&with_deadline(time_s, u128::MAX)), Some(time_s));
        }
        assert_eq!(with_deadline(1_798_761_600, 1).len(), without_deadline(1).len());
        for id in [
            "",
            "~7~a",
            "~0000000000~a",
            "1798761600~a",
            "~1798761600",
            "~+1798761600~a",
            "a~1798761600~",
            &without_deadline(7),
        ] {
            assert_eq!(deadline_s(id), None, "{id}");
        }
    }
}
