//! Reads the claims of a JWT or of a UserInfo response, in the forms that providers give them. `jwt` checks who has signed
//! them.

use serde_json::Value;

use crate::base::limits;

const GOOGLE: &str = "https://accounts.google.com";

/// Whether the claims name an issuer. Google documents that its `iss` may lack the scheme.
pub(super) fn has_issuer(claims: &Value, url: &str) -> bool {
    texts(claims, "iss").any(|issuer| issuer == url || (url == GOOGLE && issuer == "accounts.google.com"))
}

/// Whether the claims name an audience. An access token of Amazon Cognito has `client_id` in place of `aud`.
pub(super) fn has_audience(claims: &Value, audience: &str) -> bool {
    let is_of_cognito = claims.get("aud").is_none() && texts(claims, "token_use").eq(["access"]);
    texts(claims, if is_of_cognito { "client_id" } else { "aud" }).any(|text| text == audience)
}

/// Finds a claim by its name, or by a path such as `realm_access.roles`. Names may have dots too, and take precedence.
pub(super) fn find<'a>(claims: &'a Value, path: &str) -> Option<&'a Value> {
    let nested = |(at, _): (usize, &str)| find(claims.get(path.get(..at)?)?, path.get(at + 1..)?);
    claims.get(path).filter(|value| !value.is_null()).or_else(|| path.match_indices('.').find_map(nested))
}

/// The values of a claim that is a string or a list of strings. An unverified email address does not count.
pub(super) fn texts<'a>(claims: &'a Value, path: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values: &[Value] = match find(claims, path).filter(|_| !is_unverified_email(claims, path)) {
        Some(Value::Array(values)) => values,
        Some(value) => std::slice::from_ref(value),
        None => &[],
    };
    values.iter().filter_map(Value::as_str)
}

/// Why the claim at `path` may not give all groups of the holder. `None` if it does.
pub(super) fn groups_problem(claims: &Value, path: &str) -> Option<String> {
    let Some(value) = find(claims, path) else {
        // Entra ID sends one of these markers in place of more than 200 groups.
        let is_overage = claims.get("_claim_names").is_some_and(|names| names.get(path).is_some())
            || (path == "groups" && claims.get("hasgroups").is_some());
        return Some(if is_overage {
            "the provider has omitted the groups, because there are too many: have it send only those that are \
             assigned to the application, or use app roles"
                .to_owned()
        } else {
            format!("the claim {path} is missing: check groups_claim, scopes, and the client at the provider")
        });
    };
    if is_unverified_email(claims, path) {
        return Some("the provider has not verified the email address".to_owned());
    }
    let count = texts(claims, path).count();
    if count > limits::MAX_JWT_GROUPS {
        let most = limits::MAX_JWT_GROUPS;
        return Some(format!("only the first {most} of {count} groups count: have the provider send fewer"));
    }
    (count < value.as_array().map_or(1, Vec::len))
        .then(|| format!("the claim {path} is neither a string nor a list of strings: correct groups_claim"))
}

/// A person may have entered the address of another one. Some issuers write the flag as a string.
fn is_unverified_email(claims: &Value, path: &str) -> bool {
    let is_true = |flag: &Value| flag.as_bool() == Some(true) || flag.as_str() == Some("true");
    path == "email" && !claims.get("email_verified").is_none_or(is_true)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..ProptestConfig::default() })]

        #[test]
        fn a_path_finds_its_claim_whichever_names_have_dots(names in prop::collection::vec("[aä.:/]{1,4}", 1..4)) {
            let path = names.join(".");
            let mut claims = names.iter().rev().fold(json!(["nested"]), |inner, name| json!({ name: inner }));
            prop_assert!(texts(&claims, &path).eq(["nested"]));
            prop_assert_eq!(find(&claims, &[&path, ".b"].concat()), None);
            claims[&path] = json!("top");
            prop_assert!(texts(&claims, &path).eq(["top"]));
        }
    }
}
