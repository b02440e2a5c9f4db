//! The formats that differ from the standard's: wider where pydantic writes more, and those of pydantic and schemars.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use jsonschema::formats::{
    is_valid_datetime, is_valid_email, is_valid_hostname_rfc1034, is_valid_regex, is_valid_time,
};
use jsonschema::{Retrieve, ValidationOptions};
use regex::Regex;
use serde_json::Number;

use super::meter::Metered;

type Options = ValidationOptions<'static, Arc<dyn Retrieve>, Metered>;

/// The formats with which schemars describes Rust's integers.
const INTEGERS: [(&str, i128, i128); 10] = [
    ("int8", i8::MIN as i128, i8::MAX as i128),
    ("int16", i16::MIN as i128, i16::MAX as i128),
    ("int32", i32::MIN as i128, i32::MAX as i128),
    ("int64", i64::MIN as i128, i64::MAX as i128),
    ("int", i64::MIN as i128, i64::MAX as i128),
    ("uint8", 0, u8::MAX as i128),
    ("uint16", 0, u16::MAX as i128),
    ("uint32", 0, u32::MAX as i128),
    ("uint64", 0, u64::MAX as i128),
    ("uint", 0, u64::MAX as i128),
];

/// A duration may be negative, skip a unit, and have a fraction of a second.
static DURATION: LazyLock<Regex> = LazyLock::new(|| {
    let pattern =
        r"^-?P([0-9]+W|([0-9]+Y)?([0-9]+M)?([0-9]+D)?(T([0-9]+H)?([0-9]+M)?([0-9]+([.][0-9]+)?S)?)?)$";
    Regex::new(pattern).expect("the pattern should be valid")
});

/// Python's spelling of leading flags, and of a group's name.
static PYTHON_GROUP: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^\(\?[aimsux]+\)|(\(\?)P(<)").expect("the pattern should be valid"));

/// Makes a validator check all formats.
pub(super) fn add(options: Options) -> Options {
    let is_address = |text: &str| text.parse::<IpAddr>().is_ok();
    let is_email = |text: &str| is_valid_email(text) || is_valid_email(&as_ascii(text));
    let mut options = options
        .should_validate_formats(true)
        .with_format("ip", is_address)
        .with_format("ipvanyaddress", is_address)
        .with_format("date-time", |text: &str| with_optional_zone(text, is_valid_datetime))
        .with_format("time", |text: &str| with_optional_zone(text, is_valid_time))
        .with_format("duration", |text: &str| DURATION.is_match(text) && !text.ends_with(['P', 'T']))
        .with_format("email", is_email)
        .with_format("idn-email", is_email)
        .with_format("idn-hostname", |text: &str| is_valid_hostname_rfc1034(&as_ascii(text)))
        .with_format("regex", |text: &str| is_valid_regex(&PYTHON_GROUP.replace_all(text, "$1$2")));
    for (name, least, most) in INTEGERS {
        let fits =
            move |number: &Number| whole(number).is_some_and(|number| (least..=most).contains(&number));
        options = options.with_number_format(name, fits);
    }
    options
}

/// Keeps the structure of an international name. Unicode's rules for its letters would need large tables.
fn as_ascii(text: &str) -> String {
    let replace = |char: char| match char {
        '。' | '．' | '｡' => '.',
        _ if char.is_ascii() => char,
        _ => 'a',
    };
    text.chars().map(replace).collect()
}

fn with_optional_zone(text: &str, is_valid: fn(&str) -> bool) -> bool {
    is_valid(text) || is_valid(&format!("{text}Z"))
}

/// JSON Schema counts `1.0` as an integer. A larger float may be an integer that was rounded into the range.
fn whole(number: &Number) -> Option<i128> {
    let is_exact = |float: &f64| float.fract() == 0.0 && float.abs() < (1_u64 << f64::MANTISSA_DIGITS) as f64;
    number.as_i128().or_else(|| number.as_f64().filter(is_exact).map(|float| float as i128))
}
