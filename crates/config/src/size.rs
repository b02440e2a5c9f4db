//! Parses human-readable sizes: `1000000`, `64MiB`, `1GiB`.

/// Parses an integer with an optional KiB, MiB or GiB suffix, or Kubernetes' Ki, Mi or Gi.
/// Returns `None` if the text is invalid or overflows.
pub fn parse_size(text: &str) -> Option<u64> {
    const UNITS: [(&str, u64); 6] = [
        ("KiB", 1 << 10),
        ("MiB", 1 << 20),
        ("GiB", 1 << 30),
        ("Ki", 1 << 10),
        ("Mi", 1 << 20),
        ("Gi", 1 << 30),
    ];
    let text = text.trim();
    let sized = UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?.trim_end(), *factor)));
    let (digits, factor) = sized.unwrap_or((text, 1));
    // `parse` alone would accept a leading `+`.
    let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse::<u64>().ok())??.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_a_number_with_or_without_a_unit() {
        for (text, size) in
            [("7", 7), ("192Mi", 192 << 20), (" 2KiB", 2048), ("3 MiB", 3 << 20), ("1GiB", 1 << 30)]
        {
            assert_eq!(parse_size(text), Some(size));
        }
        for text in ["", "KiB", "+1", "-1", "1.5GiB", "1GB", "99999999999999GiB"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }
}
