//! Formats counts, sizes, commands and errors for people.

mod toml_errors;

pub(crate) use self::toml_errors::toml_error;

/// A count of bytes: exact below 10 KiB, else with one decimal.
#[must_use]
pub fn bytes(count: u64) -> String {
    const UNITS: [(u64, &str); 4] = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match UNITS.into_iter().find(|(size, _)| count >= 10 * 1_024 && count >= *size) {
        None => format!("{count} B"),
        Some((size, unit)) => {
            // Tenths in integers: the largest count times ten still fits 128 bits.
            let tenths = u128::from(count) * 10 / u128::from(size);
            format!("{}.{} {unit}", tenths / 10, tenths % 10)
        }
    }
}

/// A count with thousands separators, such as `12,345`.
#[must_use]
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// A count with its noun, such as `1 request` or `1,200 requests`.
#[must_use]
pub(crate) fn amount(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// A duration in its largest unit, rounded down.
#[must_use]
pub(crate) fn duration(ms: u64) -> String {
    let units = [(86_400_000, 2, "days"), (3_600_000, 2, "h"), (60_000, 2, "min"), (1_000, 1, "s")];
    let unit = units.into_iter().find(|(size, least, _)| ms >= size * least);
    unit.map_or_else(|| format!("{ms} ms"), |(size, _, name)| format!("{} {name}", count(ms / size)))
}

/// A count with its noun, which gets an `s` unless the count is 1.
#[must_use]
pub(crate) fn counted(count: impl TryInto<u64>, noun: &str) -> String {
    amount(count.try_into().unwrap_or(u64::MAX), noun)
}

/// Items, separated by commas.
#[must_use]
pub(crate) fn listed(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// A text as one word of a shell's command, in quotes if it needs them.
#[must_use]
pub(crate) fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|character| character.is_alphanumeric() || "/._-".contains(character)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Names in one line: the first ten, and the number of the others.
#[must_use]
pub(crate) fn first_of(names: &[String]) -> String {
    let (shown, others) = names.split_at(names.len().min(10));
    match others.len() {
        0 => shown.join(", "),
        others => format!("{} and {} more", shown.join(", "), count(others as u64)),
    }
}

/// Parses a moment as people type it, into milliseconds since the Unix epoch: a duration that counts back from `now_unix_ms`,
/// a date, or a date and a time with its zone, also as the console shows it. A time without a zone would be ambiguous.
pub(crate) fn parse_moment(text: &str, now_unix_ms: u64) -> Result<u64, String> {
    if let Ok(ago) = text.strip_suffix(" ago").unwrap_or(text).parse::<crate::base::time::Span>() {
        return Ok(now_unix_ms.saturating_sub(ago.ms()));
    }
    let whole = if text.contains(':') { text.replace(" UTC", "Z") } else { format!("{text}T00:00:00Z") };
    let parse = |text: &str| u64::try_from(chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis()).ok();
    parse(&whole).ok_or_else(|| match parse(&format!("{whole}Z")) {
        Some(_) => format!("{text:?} has no time zone: write {text}Z for UTC, or add an offset such as +01:00"),
        None => format!(
            "{text:?} is neither a duration nor a time: write for example 2h, 7d, 2026-11-24 or 2026-11-24T08:00:00Z"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_one_unit() {
        let shown = [999, 1_000, 119_999, 120_000, 7_200_000, 400 * 86_400_000].map(duration);
        assert_eq!(shown, ["999 ms", "1 s", "119 s", "2 min", "2 h", "400 days"]);
    }

    #[test]
    fn amounts_look_as_documented() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(count), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0, 10_239, 10_240, 1 << 30].map(bytes), ["0 B", "10239 B", "10.0 KiB", "1.0 GiB"]);
        assert_eq!(bytes(u64::MAX), "16777215.9 TiB");
    }
}
