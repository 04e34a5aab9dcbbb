//! Tests nginx configuration snippets, custom error pages and the mirroring of requests.

use skiff_gateway_dataplane::table::policy::{Edits, Mirror};
use skiff_gateway_dataplane::table::snippet::{Compiler, Context, Text};

use crate::harness::*;

fn route_with_edits(route: Route, edit: impl FnOnce(&mut Edits)) -> Route {
    with_edited_policy(route, |policy| edit(&mut policy.edits))
}

/// Sends the request, and describes the response in the same format as `expected`, so that the
/// caller can compare the two. The format is the status, followed by `|NAME=VALUE` for each header
/// of interest. The name `body` stands for the body.
async fn summarize_response(gateway: &Gateway, request: &str, expected: &str) -> String {
    let answer = gateway.send_request(request).await;
    let parts = expected.split('|').map(|part| match part.split_once('=') {
        Some(("body", _)) => format!("body={}", answer.body),
        Some((name, _)) => format!("{name}={}", answer.header(name)),
        None => answer.status.to_string(),
    });
    Vec::from_iter(parts).join("|")
}

/// The test cases. Each case contains the snippet for nginx's `server` block, the snippet for the
/// `location` block, a request, and the expected response.
#[rustfmt::skip]
const CASES: &[(&str, &str, &str, &str)] = &[
    // These cases test `location` blocks, and lists of allowed and denied addresses.
    ("location /m { deny all; }", "", "GET /m.json", "403"),
    ("location /m { deny all; }", "", "GET /a/../%6d", "403"),
    ("location /m { deny all; }", "", "GET /a", "200"),
    ("location /m { deny all; }", "", "GET /m/../a", "200|got=GET /a"),
    ("location = /m { deny all; }", "", "GET /m;x", "400"),
    ("location /m { allow 127.0.0.0/8; deny all; }", "", "GET /m", "200"),
    ("location = /m { }", "", "GET /m;x", "400"),
    ("location /m { }", "", "GET /m", "404"),
    ("location ~ /\\.(?!well) { deny all; }", "", "GET /a/.git", "403"),
    ("location ~ /\\.(?!well) { deny all; }", "", "GET /.well", "200"),
    ("location /a { return 201; } location ~* B$ { return 202; }", "", "GET /ab", "202"),
    ("location ^~ /a { return 201; } location ~ b { return 202; }", "", "GET /ab", "201"),
    ("deny all; location /up { return 200 'up\\n'; }", "", "GET /up", "200|body=up\n"),
    ("deny all;", "allow all;", "GET /", "403"),
    ("", "limit_except GET { deny all; }", "PUT /", "403"),
    ("", "limit_except GET { deny all; }", "HEAD /", "200"),
    ("", "rewrite ^ /a break; limit_except GET { deny all; }", "PUT /", "403"),
    ("if ($uri ~ m) { deny all; }", "", "GET /m", "403"),
    ("location ^~ /sib { deny all; }", "", "GET /sibling/a", "403"),
    ("rewrite (.*) /sibling$1;", "", "GET /a", "200|got=GET /sibling/a"),
    ("location /m { rewrite ^ /a break; internal; }", "", "GET /m", "404"),
    ("location /m { rewrite ^/m/p /p; }", "", "GET /m/x", "404"),
    ("location /m { rewrite ^/m/p /p; }", "", "GET /m/p", "200|got=GET /p"),
    ("rewrite ^/o(.*) /$1; location /m { deny all; }", "", "GET /o/m", "403"),
    ("location ~ m$ { deny all; }", "", "GET /m%0A", "403"),
    // These cases test the directives `set`, `if`, `return` and `rewrite`.
    ("set $m 0; if ($http_a ~* '(x)' ){ set $m 1; }", "if ($m) { return 410; }", "GET /\na: X", "410"),
    ("if ($host ~ ^(?<s>.+)\\.test$) { return 301 https://$s.x$request_uri; }", "", "GET /a//b?c", "301|location=https://shop.x/a//b?c"),
    ("", "if ($arg_a != '') { return 403; }", "GET /?A=1", "403"),
    ("", "rewrite ^/o/(.*) /n/$1 permanent;", "GET /o/a%20b?c", "301|location=http://shop.test/n/a%20b?c"),
    ("", "rewrite ^/o/(.*) /$1?p=$1 break;", "GET /o/a%3F%26?c", "200|got=GET /a%3F&?p=a%3F%26&c"),
    ("", "rewrite ^/o /n? last;", "GET /o?c", "200|got=GET /n"),
    ("", "rewrite ^/o(.*) /n/$1 break;", "GET /o../x", "400"),
    ("", "rewrite ^/o/(.*) /$1;", "GET /o/closed", "401"),
    ("", "rewrite ^/o/(.*) /$1;", "GET /o/foreign", "404"),
    ("", "rewrite (.*) /a$1;", "GET /", "500"),
    // These cases test the directives that edit headers.
    ("", "return 204;", "OPTIONS /", "204|z=1"),
    ("", "proxy_set_header A $service_name.$namespace:$service_port;", "GET /", "200|got-a=shop.default:80"),
    ("", "proxy_set_header X-Forwarded-Proto https;", "GET /\nx-forwarded-proto: https", "200|got-x-forwarded-proto=https"),
    ("", "proxy_set_header X-Real-IP $http_a;", "GET /", "200|got-x-real-ip=127.0.0.1"),
    ("", "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;", "GET /\nx-forwarded-for: 10.0.0.1", "200|got-x-forwarded-for=127.0.0.1"),
    ("", "proxy_set_header A-B 1; more_clear_input_headers A-*;", "GET /\na-c: 2", "200|got-a-b=1|got-a-c="),
    ("", "more_set_headers -t 'a/b c/d' A:1 'B: 2'; more_set_headers B;", "GET /\nreply-content-type: c/d; charset=e", "200|a=1|b="),
    ("", "if ($uri ~ /(a)) { add_header A $1; }", "GET /a", "200|a=a"),
    ("", "more_clear_input_headers x-user:;", "GET /\nx-user: 1\nx_user: 1\nx_b: 1", "200|got-x-user=|got-x_user=|got-x_b=1"),
    ("more_clear_input_headers A;", "proxy_set_header B $http_a;", "GET /\na: 1", "200|got-b="),
    ("more_set_headers Y:2;", "", "GET /", "200|y=2"),
    ("return 204;", "", "GET /", "204|y=1"),
    ("", "proxy_set_header A-B $geoip_city;", "GET /\na-b: 1\na_b: 1", "200|got-a-b=|got-a_b="),
    ("", "proxy_set_header Content-Length 1;", "PUT /\n\nabc", "200|body=abc"),
    ("add_header A 1; more_set_headers 'B: 2';", "add_header C 3;", "GET /", "200|a=|b=2|c=3"),
    ("", "add_header A 1; add_header B 2 always; deny all;", "GET /", "403|a=|b=2"),
    ("", "more_clear_headers got*; more_set_headers -s 404 A:1;", "GET /", "200|got=|a="),
    ("", "proxy_hide_header A; add_header B $upstream_http_a; expires 1h;", "GET /\nreply-a: 1", "200|a=|b=1|cache-control=max-age=3600"),
    ("", "proxy_redirect http://in/ https://$host/;", "GET /\nreply-location: http://in/a", "200|location=https://shop.test/a"),
    ("", "proxy_cookie_path / /a/; proxy_cookie_domain in out; proxy_cookie_flags ~ secure;", "GET /\nreply-set-cookie: path=/; Path=/b; Domain=.IN", "200|set-cookie=path=/; Path=/a/b; Domain=.out; Secure"),
    // These cases test directives that Skiff does not support or cannot parse.
    ("location /m { auth_basic x; }", "", "GET /m", "503"),
    ("location /m { auth_basic x; }", "sub_filter a b;", "GET /a", "200"),
    ("location /m { content_by_lua_block { f({'}'}) -- it's\n } }", "proxy_pass_request_headers on;", "GET /a", "200"),
    ("", "access_by_lua_block { if ngx.var.a ~= '' then ngx.exit(403) end }", "GET /", "503"),
    ("", "access_by_lua_block { if ngx.var.a ~= '' then ngx.header['Set-Cookie'] = 'a=' .. ngx.var.a .. ngx.var.auth_cookie:match('(; .*)') end }", "GET /", "200"),
    ("location ~ ( { deny all; }", "", "GET /a", "503"),
    ("", "if ($remote_user != ann) { return 403; }", "GET /", "503"),
    ("", "break; deny 1.2.3;", "GET /", "503"),
    ("", "access_log off deny all;", "GET /", "503"),
];

#[tokio::test]
async fn snippets_are_applied_or_reject_requests() {
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    let filters = vec![Filter::Refuse(http::StatusCode::UNAUTHORIZED, String::new())];
    let closed = Route { filters, ..route("/closed", &[echo]) };
    let foreign = Route { source: Source::default(), ..route("/foreign", &[echo]) };
    for &(server, location, request, expected) in CASES {
        let mut compiler = Compiler::default();
        let snippets = [
            (server, Context::Server),
            ("more_set_headers Y:1;", Context::Http),
            (location, Context::Location),
            ("more_set_headers Z:1;", Context::Location),
        ]
        .map(|(text, context)| Arc::new(compiler.compile_text(text, context)));
        let main_route =
            route_with_edits(route("/", &[echo]), |edits| edits.snippets.extend(snippets));
        let mut sibling = route_with_edits(route("/", &[echo]), |edits| {
            edits.snippets.push(compiler.compile_text(server, Context::Server).into())
        });
        sibling.matches[0].path = PathMatch::Regex(Pattern::start("/sibling/(.*)").unwrap());
        gateway.replace_table(http_protocol([
            main_route,
            sibling,
            closed.clone(),
            foreign.clone(),
        ]));
        assert_eq!(
            summarize_response(&gateway, request, expected).await,
            expected,
            "{server} {location}"
        );
    }
}

#[tokio::test]
async fn only_a_solvers_address_list_replaces_that_of_the_server() {
    const TOKEN: &str = "/.well-known/acme-challenge/a";
    let gateway = Gateway::new([]);
    let echo = echo_backend().await;
    for (rule, has_list, path, expected) in [
        (TOKEN, true, TOKEN, "200"),
        (TOKEN, false, TOKEN, "403"),
        ("/", true, TOKEN, "403"),
        (TOKEN, true, "/.well-known/acme-challenge/a/..%2F..%2F..%2Fadmin", "400"),
    ] {
        let server = Compiler::default().compile_text("deny all;", Context::Server);
        let mut tested_route =
            route_with_edits(route(rule, &[echo]), |edits| edits.snippets.push(server.into()));
        let allow = Vec::from_iter(has_list.then(|| "0.0.0.0/0".parse().unwrap()));
        tested_route.policies.push(Arc::new(Policy { allow, ..Policy::default() }));
        gateway.replace_table(http_protocol([tested_route]));
        assert_eq!(
            summarize_response(&gateway, &format!("GET {path}"), expected).await,
            expected,
            "{rule} {path}"
        );
    }
}

#[tokio::test]
async fn the_default_backend_serves_errors_and_empty_backends() {
    let gateway = Gateway::new([]);
    let up = &[echo_backend().await][..];
    let missing = "GET /a?b\nstatuses: 404\ncookie: c";
    for (route_endpoints, default, request, expected) in [
        (up, up, missing, "200|got=GET /|got-x-code=404|got-x-original-uri=/a?b|got-cookie="),
        (up, up, "GET /a\nstatuses: 500", "500|got=GET /a"),
        (up, &[][..], missing, "404|got="),
        (&[][..], up, "PUT /a\n\nb", "200|got=PUT /a|got-x-code=503|body=b"),
    ] {
        gateway.replace_table(http_protocol([route_with_edits(
            route("/", route_endpoints),
            |edits| {
                edits.default_backend = Some(upstream(default));
                edits.error_statuses = vec![http::StatusCode::NOT_FOUND];
            },
        )]));
        assert_eq!(summarize_response(&gateway, request, expected).await, expected);
    }
}

#[tokio::test]
async fn a_mirror_has_its_own_url() {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let mirror = Mirror {
        upstream: upstream(&[listener.local_addr().unwrap()]),
        target: Text::parse("/copy$request_uri").unwrap(),
        host: Text::parse("mirror.test").unwrap(),
        omits_body: false,
    };
    let mirrored_route = route_with_edits(route("/", &[echo_backend().await]), |edits| {
        edits.mirror = Some(mirror.into())
    });
    let gateway = Gateway::new([mirrored_route]);
    assert_eq!(gateway.send_request("PUT /a?b\n\nbody").await.body, "body");
    let copy =
        read_until(&mut with_test_timeout(listener.accept()).await.unwrap().0, "\r\n\r\nbody")
            .await;
    assert!(copy.starts_with("PUT /copy/a?b ") && copy.contains(": mirror.test\r\n"), "{copy}");
}

#[tokio::test]
async fn an_error_page_needs_the_client_certificate() {
    let up = [echo_backend().await];
    let mut policy = Policy::default();
    policy.access.client_certificate = Some(policy::ClientCertificate::new(Authorities::default()));
    policy.edits.default_backend = Some(upstream(&up));
    policy.edits.error_statuses = vec![http::StatusCode::BAD_REQUEST];
    let gateway = Gateway::new([Route { policies: vec![Arc::new(policy)], ..route("/", &up) }]);
    assert_eq!(gateway.send_request("GET /").await.status, 400);
}

#[tokio::test]
async fn templates_and_snippets_interpret_variables_in_their_own_ways() {
    let backend = echo_backend().await;
    for (variable, request, in_template, in_snippet) in [
        ("$uri", "GET /a%20b", "/a%20b", "/a b"),
        ("$request_uri", "GET /a/../b?c", "/b?c", "/a/../b?c"),
        ("$is_args", "GET /?", "?", ""),
        ("$http_a", "GET /\na: 1\na: 2", "1", "1,2"),
        ("$arg_a", "GET /?a=%41", "A", "%41"),
        ("$arg_a", "GET /?A=1", "", "1"),
        ("$cookie_a", "GET /\ncookie: A=1", "", "1"),
        ("${arg.a}", "GET /?a=%41", "A", "A"),
        ("$best_http_host $request_method $args", "GET /?a", "shop.test GET a", "shop.test GET a"),
    ] {
        let spec = format!("request: {{headers: {{t: '<{variable}>'}}}}");
        let line = format!("proxy_set_header s '<{variable}>';");
        let snippet = Compiler::default().compile_text(&line, Context::Location);
        let route = route_with_edits(route("/", &[backend]), |edits| {
            edits.snippets.push(Arc::new(snippet))
        });
        let Route { policies: templates, .. } = with_policy(Route::default(), &spec, &[]);
        let policies = [route.policies.clone(), templates].concat();
        let answer = Gateway::new([Route { policies, ..route }]).send_request(request).await;
        assert_eq!(answer.header("got-t"), format!("<{in_template}>"), "{variable}");
        assert_eq!(answer.header("got-s"), format!("<{in_snippet}>"), "{variable}");
    }
}
