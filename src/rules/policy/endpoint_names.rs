//! Takes user data out of the name of an endpoint. Without routes that name is the request's path, so a token or an
//! e-mail address in it would reach metrics, reports and records, where no erasure finds it.
//!
//! A segment is judged by its looks alone: a user's name that looks like a word stays, unless the service has routes.

use crate::base::ids::EndpointName;

/// Replaces a segment.
const ID: &str = "{id}";

/// Returns the name with `{id}` for each segment that looks like user data, or `None` if it has none. A segment stays
/// if the name would get another policy without it.
pub(crate) fn without_user_data<P: PartialEq>(
    name: &EndpointName,
    policy_of: impl Fn(&EndpointName) -> P,
) -> Option<EndpointName> {
    let (start, path) = name.as_str().split_once('/').filter(|(start, _)| start.contains(' '))?;
    // A small number at the start or after `api` is a version, as in `/2/tweets` and `/rest/api/3/issue`.
    let is_version = |(before, segment): (&str, &str)| before == "api" && segment.len() <= 2;
    let pairs = std::iter::once("api").chain(path.split('/')).zip(path.split('/'));
    let mut places = pairs.enumerate().filter(|(_, pair)| is_user_data(pair.1) && !is_version(*pair)).peekable();
    places.peek()?;
    let (policy, mut segments, mut general) = (policy_of(name), Vec::from_iter(path.split('/')), None);
    for (place, _) in places {
        let mut tried = segments.clone();
        tried.splice(place..=place, [ID]);
        let renamed = EndpointName::parse(&format!("{start}/{}", tried.join("/"))).ok();
        if let Some(renamed) = renamed.filter(|renamed| policy_of(renamed) == policy) {
            (segments, general) = (tried, Some(renamed));
        }
    }
    general
}

fn is_user_data(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    if segment.starts_with(['{', '<', ':']) || is_date(segment) {
        return false;
    }
    segment.contains(['@', '%'])
        || digits >= 6
        || (digits > 0 && digits == segment.len())
        || segment.split(|c: char| !c.is_ascii_alphanumeric()).any(is_random)
}

/// APIs name their versions like `2024-01` or `2010-04-01`.
fn is_date(segment: &str) -> bool {
    let lengths = || segment.split('-').map(str::len);
    segment.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
        && (lengths().eq([4, 2]) || lengths().eq([4, 2, 2]))
}

/// Whether letters and digits change more often than in words such as `CreateCharge`, `iso20022` or `v1alpha1`.
fn is_random(word: &str) -> bool {
    let count =
        |begins: fn(u8, u8) -> bool| word.bytes().zip(word.bytes().skip(1)).filter(|(a, b)| begins(*a, *b)).count();
    let is_version = word.starts_with('v') && (word.contains("alpha") || word.contains("beta"));
    if word.len() < 8 || is_version {
        return false;
    }
    let inner_numbers = count(|a, b| a.is_ascii_digit() && b.is_ascii_lowercase());
    let numbers = count(|a, b| !a.is_ascii_digit() && b.is_ascii_digit());
    let capitals = count(|a, b| a.is_ascii_lowercase() && b.is_ascii_uppercase());
    let doubled_capitals = count(|a, b| a.is_ascii_uppercase() && b.is_ascii_uppercase());
    numbers + inner_numbers >= 2
        || (capitals + doubled_capitals) * 3 > word.len() + 1
        || (word.len() >= 20 && (capitals == 0 || numbers > 0 && doubled_capitals > 1))
}

#[cfg(test)]
mod tests {
    use rand::distr::{Alphanumeric, SampleString as _};
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn of(name: &str, policy_of: impl Fn(&EndpointName) -> bool) -> String {
        let name = EndpointName::parse(name).unwrap();
        without_user_data(&name, policy_of).unwrap_or(name).to_string()
    }

    #[test]
    fn what_a_user_has_brought_is_replaced() {
        let segments = "ada@example.com ada%40example.com 42 +4915112345678 2a97516c-354b-6884-8cdb-d8f54a226a0a ch_3MxyzAb7c \
                        k3J9x-abQ2fLm0PzT eyJhbGciOiJIUzI1NiJ9.e30.c2ln deadbeefdeadbeefdeadbeef 01ARZ3NDEKTSV4RRFFQ69G5FAV";
        for segment in segments.split(' ') {
            assert_eq!(of(&format!("POST /invite/{segment}/accept"), |_| false), "POST /invite/{id}/accept");
        }
        assert_eq!(of("PUT shop.example/2/7/8", |_| false), "PUT shop.example/2/{id}/{id}");
    }

    #[test]
    fn random_tokens_are_replaced() {
        let mut random = StdRng::seed_from_u64(1);
        let missed = (0..10_000).filter(|_| !is_user_data(&Alphanumeric.sample_string(&mut random, 24))).count();
        assert!(missed < 100, "{missed} of 10,000");
    }

    #[test]
    fn words_routes_and_names_of_jobs_stay() {
        for name in [
            "POST /v1/payment_intents/{id}/3ds/confirm",
            "POST /admin/api/2024-01/orders.json",
            "POST /2010-04-01/Accounts/:sid/oauth2/iso20022",
            "POST /acme.payments.v1alpha1.PaymentService/CreateSubscriptionScheduleV2",
            "POST /rpc/GetUserByID/<user_1234567>",
            "POST /rest/api/3/issue",
            "refund/1234567",
        ] {
            assert_eq!(of(name, |_| false), name);
        }
    }

    #[test]
    fn a_segment_that_selects_the_policy_stays() {
        let policy_of = |name: &EndpointName| name.as_str().starts_with("POST /shops/2/");
        assert_eq!(of("POST /shops/2/users/42", policy_of), "POST /shops/2/users/{id}");
    }
}
