//! Translates the CORS annotations of an Ingress.
//!
//! An Ingress with Skiff's defaults uses the same CORS filter as the Gateway API. An Ingress with
//! the defaults of ingress-nginx uses nginx directives that behave like ingress-nginx.

use skiff_gateway_dataplane::table::Cors;
use skiff_gateway_dataplane::table::snippet::Directive;

use super::annotations::Annotations;
use crate::problem::Effect;
use crate::settings::comma_separated_items;

const DEFAULT_METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
const DEFAULT_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";

pub(super) fn read_cors_annotations(annotations: &mut Annotations<'_>) -> Option<Cors> {
    if !annotations.flag("enable-cors")? {
        return None;
    }
    let mut list = |name, default| {
        let text = annotations.checked(name, Ok).unwrap_or_else(|error| {
            annotations.warn_invalid(
                Effect::Differs,
                error.followed_by("the list is treated as empty, so it allows nothing"),
            );
            Some("")
        });
        Vec::from_iter(comma_separated_items(text.unwrap_or(default)).map(str::to_owned))
    };
    let origins = list("cors-allow-origin", "*");
    Some(Cors {
        methods: list("cors-allow-methods", DEFAULT_METHODS),
        headers: list("cors-allow-headers", DEFAULT_HEADERS),
        expose: list("cors-expose-headers", ""),
        // Never allow credentials together with the origin `*`. nginx responds with `*`, and
        // browsers then refuse to use credentials. Skiff's filter would respond with the request's
        // origin instead, so every site could read private responses.
        credentials: annotations.flag("cors-allow-credentials").unwrap_or(true)
            && origins.iter().all(|origin| origin != "*"),
        max_age_seconds: annotations.parsed("cors-max-age").unwrap_or(1_728_000),
        origins,
    })
}

/// Builds nginx directives that handle CORS as ingress-nginx does. For an allowed origin, every
/// response gets all CORS headers, and the gateway itself responds to every OPTIONS request.
/// Requests from other origins are left to the backend.
pub(super) fn to_nginx_directives(cors: &Cors) -> Vec<Directive> {
    let set_cors_header = |name: &str, value: &str| {
        Directive::new(&["more_set_headers", &format!("Access-Control-{name}: {value}")])
    };
    let if_block = |[value, test, other]: [&str; 3], then: Vec<Directive>| {
        Directive::new(&["if", "(", value, test, other, ")"]).with(then)
    };
    let allows_all = cors.origins.iter().any(|origin| origin == "*");
    let mut allowed =
        vec![set_cors_header("Allow-Origin", if allows_all { "*" } else { "$http_origin" })];
    for (name, value) in [
        ("Allow-Credentials", if cors.credentials { "true" } else { "" }.to_owned()),
        ("Allow-Methods", cors.methods.join(", ")),
        ("Allow-Headers", cors.headers.join(",")),
        ("Expose-Headers", cors.expose.join(", ")),
        ("Max-Age", cors.max_age_seconds.to_string()),
    ] {
        allowed
            .extend((!value.is_empty()).then(|| set_cors_header(name, &value.replace('$', "$$"))));
    }
    allowed.push(if_block(
        ["$request_method", "=", "OPTIONS"],
        vec![Directive::new(&["return", "204"])],
    ));
    if allows_all {
        return allowed;
    }
    let mut directives = vec![Directive::new(&["more_set_headers", "-a", "Vary: Origin"])];
    directives.extend(cors.origins.iter().map(|origin| {
        let test = if origin.contains(|c: char| c == '*' || c.is_ascii_uppercase()) {
            ["~*".to_owned(), origin_regex(origin)]
        } else {
            ["=".to_owned(), origin.replace('$', "$$")]
        };
        if_block(
            ["$http_origin", &test[0], &test[1]],
            vec![Directive::new(&["set", "$cors", "true"])],
        )
    }));
    directives
        .extend((!cors.origins.is_empty()).then(|| if_block(["$cors", "=", "true"], allowed)));
    directives
}

/// Builds the regular expression for an allowed origin. A `*` in the origin matches one DNS label.
fn origin_regex(origin: &str) -> String {
    let part =
        |byte: u8| if byte == b'*' { "[a-z0-9-]+".to_owned() } else { format!(r"\x{byte:02x}") };
    format!("^{}$", String::from_iter(origin.bytes().map(part)))
}
