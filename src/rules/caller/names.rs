//! Which headers and cookies may identify a caller.
//!
//! Services name their own credentials, so every field counts unless it is known to be harmless. A name that is missing here
//! costs a refused retry, which a policy can mend. One that is wrongly here gives a response to a stranger. So a vendor's
//! prefix or one harmless word proves nothing, and a field that stays the same in a retry need not be listed.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use holdfast_client::http::is_secret_header;

/// Begins the name of a cookie.
pub(super) const COOKIE: &str = "cookie:";
/// Names that a refusal can show although only the first request had them.
pub(super) const USUAL_CREDENTIALS: [&str; 3] = ["authorization", "x-api-key", "api-key"];

type Words = LazyLock<BTreeSet<&'static str>>;

macro_rules! words {
    ($text:literal) => {
        LazyLock::new(|| $text.split_ascii_whitespace().collect())
    };
}

/// Words that say who acts, or for whom.
static IDENTITY: Words = words!(
    "account business cert clientcert company consumer customer email groups identity impersonate impersonation merchant
    mtls org organisation organization principal project subject team tenant uid user userid username workspace"
);
/// Those of them that choose one of several accounts of a user. A session may have `user` in its name, but none of these.
static ACCOUNT: Words = words!(
    "account business company impersonate impersonation merchant org organisation organization project team tenant workspace"
);
/// The last word of a header that proves who the caller is, and that the caller may renew.
static PROOF_ENDINGS: Words = words!(
    "assertion auth authorization bearer data hmac input jwt macaroon otp session sessionid sha256 sig signature totp"
);
/// The last word of a name says what the header is: `x-shop-request-time` is a time, and `x-request-shop` is a shop.
static HARMLESS_ENDINGS: Words = words!(
    "attempt attempts b3 baggage correlationid country date deadline digest dpop encoding ip language locale nonce
    priority requestid retries retry spanid telemetry time timeout timestamp trace traceid traceparent tracestate version"
);
/// The same before a last word such as `id` or `count`.
static HARMLESS_BEFORE_UNIT: Words =
    words!("attempt correlation deadline execution invocation request retry span time timeout timestamp trace");
static UNITS: Words = words!("context count id ms num number start");
/// Headers of HTTP, proxies, clouds, queues and tracers whose names do not show that they are harmless.
static HARMLESS_HEADERS: Words = words!(
    "accept akamai-grn akamai-origin-hop amz-sdk-request cache-control cdn-loop cf-bot-score cf-connecting-ipv6
    cf-device-type cf-ew-via cf-ipcity cf-ipcontinent cf-ipcountry cf-iplatitude cf-iplongitude cf-postal-code cf-ray
    cf-region cf-region-code cf-timezone cf-visitor cloudfront-forwarded-proto connect-timeout-ms content-md5 dnt
    early-data fastly-ff fastly-ssl fly-forwarded-port fly-forwarded-proto fly-region forwarded grpc-tags-bin
    grpc-trace-bin http2-settings max-forwards ms-cv newrelic prefer proxy-connection purpose range render-proxy-ttl
    request-context rndr-id save-data sec-purpose sw8 sw8-correlation sw8-x total-route-time trailer upgrade
    upgrade-insecure-requests via x-amz-cf-id x-amz-content-sha256 x-amz-user-agent x-appengine-city
    x-appengine-citylatlong x-appengine-region x-appengine-request-log-id x-appengine-tasketa
    x-appengine-taskexecutioncount x-appengine-taskpreviousresponse x-appengine-taskretrycount
    x-appengine-taskretryreason x-appengine-user-ip x-arr-log-id x-azure-clientip x-azure-ref x-azure-requestchain
    x-azure-requestchainv2 x-azure-socketip x-cloudtasks-tasketa x-cloudtasks-taskexecutioncount
    x-cloudtasks-taskpreviousresponse x-cloudtasks-taskretrycount x-cloudtasks-taskretryreason x-dynatrace
    x-envoy-decorator-operation x-envoy-external-address x-envoy-internal x-envoy-is-timeout-retry x-envoy-peer-metadata
    x-envoy-peer-metadata-id x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto x-forwarded-scheme
    x-forwarded-server x-forwarded-ssl x-goog-api-client x-newrelic-transaction x-original-forwarded-for
    x-ot-span-context x-queue-start x-requested-with x-scheme x-stripe-client-user-agent x-timer x-varnish
    x-vercel-deployment-url x-vercel-forwarded-for x-vercel-id x-vercel-ja4-digest x-vercel-oidc-token
    x-vercel-proxied-for x-vercel-proxy-signature x-vercel-proxy-signature-ts x-vercel-sc-basepath x-vercel-sc-headers
    x-vercel-sc-host"
);
/// Families of headers that have only traces, places, devices or conditions.
const HARMLESS_FAMILIES: [&str; 11] = [
    "cloudfront-is-",
    "cloudfront-viewer-",
    "if-",
    "ot-baggage-",
    "ot-tracer-",
    "uberctx-",
    "x-b3-",
    "x-datadog-",
    "x-instana-",
    "x-stainless-",
    "x-vercel-ip-",
];
/// Cookies that scripts, balancers and filters for bots change between a request and its retry.
static HARMLESS_COOKIES: Words = words!(
    "ARRAffinity ARRAffinitySameSite ASLBSA ASLBSACORS AWSALB AWSALBCORS AWSALBTG AWSALBTGCORS AWSELB AWSELBCORS
    ApplicationGatewayAffinity ApplicationGatewayAffinityCORS CookieConsent GCILB GCLB GOOGAPPUID INGRESSCOOKIE OptanonAlertBoxClosed
    OptanonConsent TiPMix __cf_bm __cflb __cfruid __cfwaitingroom __gads __gpi __hssc __hssrc __hstc __stripe_mid __stripe_sid
    __utma __utmb __utmc __utmt __utmv __utmz _abck _cfuvid _clck _clsk _dd_s _fbc _fbp _ga _gat _gid _pin_unauth _px2 _px3
    _pxhd _pxvid _rdt_uuid _scid _ttp _uetsid _uetvid ai_session ai_user ajs_anonymous_id ajs_group_id ajs_user_id ak_bmsc
    aws-waf-token bm_mi bm_sv bm_sz cf_clearance datadome dtCookie dtLatC dtPC dtSa fs_lua fs_uid hubspotutk mbox reese84
    rxVisitor rxvt s_cc s_sq utag_main x-ms-routing-name"
);
/// The same for cookies whose names end in an id. A shorter beginning, such as `_ga`, would match `_gallery_session`.
const HARMLESS_COOKIE_FAMILIES: [&str; 18] = [
    "AMCVS_",
    "AMCV_",
    "AMP_",
    "AWSALBAPP-",
    "BIGipServer",
    "_ga_",
    "_gac_",
    "_gat_",
    "_gcl_",
    "_hjSession",
    "_hp2_",
    "_pk_id.",
    "_pk_ref.",
    "_pk_ses.",
    "_sp_id.",
    "incap_ses_",
    "ph_phc_",
    "visid_incap_",
];

/// What a field says about its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Harmless,
    /// A header with a CSRF token. It counts only in a request without cookies.
    CsrfToken,
    /// A proof that the same caller may renew, such as a token or a session. It does not count if the caller is named.
    Proof,
    /// A cookie of which nothing is known. It does not count if the caller is named.
    Cookie,
    /// It names a user or an account, or is an API key.
    Identity,
    /// A header of which nothing is known. It may choose an account, so it always counts.
    Header,
}

impl Role {
    pub(super) fn of(name: &str) -> Self {
        match name.strip_prefix(COOKIE) {
            Some(cookie) => Self::of_cookie(cookie),
            None => Self::of_header(name),
        }
    }

    pub(super) const fn is_renewable(self) -> bool {
        matches!(self, Self::CsrfToken | Self::Proof | Self::Cookie)
    }

    fn of_header(name: &str) -> Self {
        if name == "authorization" {
            return Self::Proof;
        }
        if HARMLESS_HEADERS.contains(name) {
            return Self::Harmless;
        }
        let has = |list: &Words| name.split('-').any(|word| list.contains(word));
        if is_secret_header(name) {
            // `x-auth-user` and `x-login-as` are secret by one word, and choose who acts.
            let last = name.split('-').rfind(|word| word.parse::<u32>().is_err()).unwrap_or_default();
            return match name {
                _ if has(&ACCOUNT) || name.split('-').any(|word| word.ends_with("key")) => Self::Identity,
                _ if name.contains("csrf") || name.contains("xsrf") => Self::CsrfToken,
                _ if last.ends_with("token") || PROOF_ENDINGS.contains(last) || name.ends_with("session-id") => {
                    Self::Proof
                }
                _ => Self::Identity,
            };
        }
        if has(&IDENTITY) && !name.ends_with("user-agent") {
            return Self::Identity;
        }
        let mut words = name.rsplit('-');
        let (last, before) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let is_harmless = HARMLESS_ENDINGS.contains(last)
            || (UNITS.contains(last) && HARMLESS_BEFORE_UNIT.contains(before))
            || name.ends_with("user-agent")
            || HARMLESS_FAMILIES.iter().any(|start| name.starts_with(start));
        if is_harmless { Self::Harmless } else { Self::Header }
    }

    fn of_cookie(name: &str) -> Self {
        let is_mixpanel = name.starts_with("mp_") && name.ends_with("_mixpanel");
        if HARMLESS_COOKIES.contains(name)
            || is_mixpanel
            || HARMLESS_COOKIE_FAMILIES.iter().any(|start| name.starts_with(start))
        {
            return Self::Harmless;
        }
        let name = name.to_ascii_lowercase();
        let is_proof = ["auth", "jwt", "login", "sess", "sid", "token"].iter().any(|part| name.contains(part));
        let chooses_account = |word: &str| ACCOUNT.contains(word.strip_suffix("id").unwrap_or(word));
        match is_proof {
            true => Self::Proof,
            false if name.split(|c: char| !c.is_ascii_alphabetic()).any(chooses_account) => Self::Identity,
            false => Self::Cookie,
        }
    }
}

pub(super) fn is_cookie(name: &str) -> bool {
    name.starts_with(COOKIE)
}

/// The pairs of Envoy's `x-forwarded-client-cert`, without those that differ between the certificates of one subject.
/// Without a URI nothing is left out, because other names need not be unique.
pub(super) fn certificate_subjects(line: &[u8]) -> Vec<&[u8]> {
    let has_uri = |pair: &&[u8]| pair.strip_prefix(b"URI=").is_some_and(|uri| !uri.is_empty());
    let is_of_one_certificate =
        |pair: &&[u8]| [&b"Hash="[..], b"Cert=", b"Chain="].iter().any(|key| pair.starts_with(key));
    let mut kept = Vec::new();
    for element in line.split(|byte| *byte == b',') {
        let pairs = || element.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_named = pairs().any(|pair| has_uri(&pair));
        kept.extend(pairs().filter(|pair| !(is_named && is_of_one_certificate(pair))));
    }
    kept
}
