# Hosts for nginx and the gateway. Each path is an Ingress with its annotations and its own backend.
# A request is `METHOD TARGET|HEADER|...||BODY`; a number as the body is its size. `wire.rs` describes
# the backends. Each entry under `different` is a known difference; `-` is nginx, and `+` the gateway.
paths:
  paths: {Prefix /api: {}, Exact /one: {}, /text: {}, /docs/: {}, Prefix /dir/: {}, /café: {}, Prefix /api/v2: {}}
  same: [GET /, GET /api, GET /api/, GET /apix, GET /API, GET /api/v2/a, GET /api/v2x, GET /one, GET /one/, GET /text.php,
    GET /docs, 'GET /docs?a=1', GET /docs/a, GET /dir/a, GET /caf%C3%A9, GET /café, GET /%61pi/a, GET /api/./a, GET /api//a,
    GET /api/a%2Fb, GET /api/a%20b+c%7e, GET /api/a;b=c, GET /api;b, 'GET /api?',
    'GET /api/{a}^`"<>?q={"a":[1]}<>', 'GET /api/a\b', GET /api/%, GET /api/%zz, GET /api/%00, GET /../api, 'GET /api?a=%zz',
    'GET http://paths/api?a', GET /api HTTP/1.0, HEAD /api, PROPFIND /api||text, TRACE /api, 'OPTIONS *', GET /api/a b]
  different:
    'GET /dir': '-301 +200'
    'GET //api//a': '-got GET //api//a HTTP/1.1 +got GET /api/a HTTP/1.1'
    'GET /api/../text': '-got GET /api/../text HTTP/1.1 +got GET /text HTTP/1.1'
    'GET /api/%2e%2e/text': '-got GET /api/%2e%2e/text HTTP/1.1 +got GET /text HTTP/1.1'
    'GET /api%2Fv2': '-200 +404'
    'GET /api/a#b': '-got GET /api/a#b HTTP/1.1 +got GET /api/a HTTP/1.1'
rewrites:
  paths:
    /app(/|$)(.*): {rewrite-target: /$2, x-forwarded-prefix: /app}
    /flat: {rewrite-target: /}
    /query/(\d+): {rewrite-target: '/item?id=$1'}
    /search/(.*): {rewrite-target: '/find?q=$1?'}
    /away/(.*): {rewrite-target: 'https://other.test/$1'}
    /look/(?!private)(.*): {use-regex: 'true'}
    Prefix /plain: {}
    Exact /one: {}
  same: [GET /app, GET /app/, 'GET /APP/a/B?c=%20', GET /apple, GET /app/a%20b, GET /app/a%3Fb, GET /app/a%25b, GET /app/caf%C3%A9,
    GET /app//a/../b, GET /app/a+b, 'GET /flat/a?b', GET /query/7, 'GET /query/7?a=b', GET /query/x,
    'GET /search/a?b=c', GET /search/a%26b, GET /search/a+b, 'GET /away/a?b=c', GET /look/a, GET /look/private, GET /PLAINx, GET /one]
  different:
    'GET /app/a%2Fb': '-got GET /a/b HTTP/1.1 +got GET /a%2Fb HTTP/1.1'
    'GET /app/a%40b': '-got GET /a@b HTTP/1.1 +got GET /a%40b HTTP/1.1'
    'GET /one/more': '-200 +404'
headers:
  paths:
    /: {}
    /vhost: {upstream-vhost: inner.test}
    /moved: {proxy-redirect-from: 'http://inner/', proxy-redirect-to: 'https://outer/a/'}
    /cookie: {proxy-cookie-domain: inner outer.test, proxy-cookie-path: / /shop/}
  same:
  - 'GET /|Host: HEADERS:8080'
  - 'GET /|Host: headers.'
  - 'GET /|Host: headers|Host: paths'
  - 'GET /|X-Forwarded-For: 192.0.2.1|X-Real-IP: 192.0.2.1|X-Forwarded-Proto: https|X-Forwarded-Host: a|X-Forwarded-Port: 1|X-Scheme: https'
  - 'GET /|Proxy: a|Keep-Alive: 5|A: 1|A: 2|Empty:|B: é|Authorization: Bearer a|Accept-Encoding: gzip'
  - 'GET /|X-Forwarded-Prefix: /a'
  - 'GET /|Proxy-Authorization: a'
  - 'GET /|Reply-Set-Cookie: a=1|Reply-Set-Cookie: b=2|Reply-Keep-Alive: 5|Reply-Content-Type: a/b|Reply-Status: 500'
  - 'GET /|Reply-Status: 304|Reply-ETag: "a"'
  - 'GET /|Reply-Status: 302|Reply-Location: /a'
  - GET /vhost
  - 'GET /moved|Reply-Status: 302|Reply-Location: http://inner/b?c|Reply-Refresh: 1; url=http://inner/d'
  - 'GET /cookie|Reply-Set-Cookie: a=1; Domain=.Inner; Path=/b; HttpOnly'
  different:
    'GET /|Cookie: a=1|Cookie: b=2': '-got cookie: a=1 -got cookie: b=2 +got cookie: a=1; b=2'
    'GET /|Forwarded: for=192.0.2.1': '-got forwarded: for=192.0.2.1'
    'GET /|Ssl-Client-Verify: SUCCESS': '-got ssl-client-verify: SUCCESS'
    'GET /|Under_Score: 1': '+got under_score: 1'
    'GET /|With.Dot: 1': '+got with.dot: 1'
    'GET /|Connection: a|A: 1': '-got a: 1'
    'GET /|TE: trailers': '+got connection: te +got te: trailers'
    'GET /|Reply-X-Accel-Buffering: no': '+x-accel-buffering: no'
    'GET /|Reply-X-Accel-Redirect: @file': '-500 +200'
upgrades:
  paths: {/: {}}
  same:
  - 'GET /a?b|Connection: keep-alive, Upgrade|Upgrade: websocket|Reply-Key: =sec-websocket-key|Sec-WebSocket-Key: a'
  - 'POST /|Connection: Upgrade|Upgrade: SPDY/3.1'
  - 'POST /|Connection: Upgrade|Upgrade: tcp||{}'
  - 'GET /|Upgrade: websocket'
  different:
    'GET /|Connection: Upgrade|Upgrade: h2c': '-101 +200'
bodies:
  paths: {/: {}, /small: {proxy-body-size: '4'}, /any: {proxy-body-size: '0'}}
  same:
  - 'POST /|Content-Length: 0'
  - GET /||text
  - PUT /||1048576
  - 'PUT /|Content-Length: 1048577'
  - PUT /any||1100000
  - 'POST /|Expect: 100-continue||text'
  - 'POST /|Transfer-Encoding: chunked||2|ab|1;x=y|c|0||'
  - 'POST /|Transfer-Encoding: chunked||0||'
  - 'POST /|Transfer-Encoding: chunked||z|a|0||'
  - POST /small||four
  - 'POST /small|Transfer-Encoding: chunked||5|abcde|0||'
  different:
    'POST /': '+got content-length: 0'
    'POST /|Transfer-Encoding: chunked|Content-Length: 1||1|a|0||': '-400 +200'
guards:
  paths:
    /: {}
    /basic: {auth-type: basic, auth-secret: users, auth-realm: Staff only}
    /either: {auth-type: basic, auth-secret: users, auth-realm: a, satisfy: any, allowlist-source-range: 127.0.0.0/8}
    /far: {allowlist-source-range: 192.0.2.0/24}
    /denied: {denylist-source-range: 127.0.0.1, allowlist-source-range: 127.0.0.0/8}
    /ask: {auth-url: 'http://AUTH/auth', auth-response-headers: user}
    /login: {auth-url: 'http://AUTH/auth', auth-signin: 'https://sso.test/start?rd=$request_uri'}
  same:
  - GET /basic
  - GET /basic.php
  - GET //a/../%62asic
  - 'GET /basic|Authorization: Basic YW5uOnNlY3JldA=='
  - 'GET /basic|Authorization: Basic YW5uOng='
  - GET /either
  - GET /denied
  - 'GET /far|X-Forwarded-For: 192.0.2.1'
  - 'GET /ask|User: forged'
  - 'GET /ask|User: forged|Auth-User: ann|Auth-Other: a|Auth-Set-Cookie: a=1'
  - 'GET /ask|Auth-Set-Cookie: a=1|Reply-Status: 500'
  - 'POST /ask?a|Auth-User: =||text'
  - 'GET /ask/a?b|Auth-User: =x-original-url'
  - 'PUT /ask|Auth-User: =x-original-method||text'
  - 'GET /ask?b|Auth-User: =x-auth-request-redirect'
  - 'GET /ask|Auth-Status: 204'
  - 'GET /ask|Auth-Status: 401|Auth-WWW-Authenticate: Bearer'
  - 'GET /ask|Auth-Status: 403'
  - 'GET /ask|Auth-Status: 503'
  - 'GET /login?a|Auth-Status: 401|Auth-Set-Cookie: a=1'
  - 'GET /login|Reply-Status: 401'
  different:
    'GET /basic/../open': '-got GET /basic/../open HTTP/1.1 +got GET /open HTTP/1.1'
    'GET /a%2F..%2Fbasic': '-401 +400'
    'GET /a/..;/basic': '-200 +400'
    'GET /ask//a|Auth-User: =x-original-url': '-got user: http://guards/ask//a +got user: http://guards/ask/a'
    'GET /ask|Auth-Status: 302|Auth-Location: /a': '-500 +302'
redirects:
  paths:
    /: {app-root: /home}
    /gone: {permanent-redirect: 'https://new.test$request_uri'}
    /soon: {temporal-redirect: 'https://new.test/a'}
    /far: {permanent-redirect: 'https://new.test', allowlist-source-range: 192.0.2.0/24}
  same: [GET /, 'GET /?a', GET /home, 'GET /gone//a%20b?c', 'POST /soon?b']
  different:
    'GET /far': '-301 +403'
snippets:
  paths:
    /:
      server-snippet: |
        location /metrics { deny all; }
        location = /robots.txt { default_type text/plain; return 200 "Disallow: $uri\n"; }
        location ~* \.git { return 404; }
        if ($http_user_agent ~* bot) { return 403; }
    /headers:
      configuration-snippet: |
        proxy_set_header Tenant "$cookie_tenant-$arg_a-$host";
        proxy_set_header Secret "";
        proxy_hide_header X-Powered-By;
        add_header Sometimes $request_method;
        add_header Always 1 always;
    /old:
      configuration-snippet: |
        rewrite ^/old/moved/(.*) /new/$1 permanent;
        rewrite ^/old/here/(.*) /new/$1?b=2 break;
        rewrite ^/old/again/(.*) /$1 last;
        if ($request_method !~ ^(GET|HEAD)$) { return 405; }
    /read: {configuration-snippet: 'limit_except GET { deny all; }'}
  same: [GET /metrics/a, GET //%6detrics, GET /robots.txt, GET /a/.GIT/b, 'GET /headers|User-Agent: a Bot',
    'GET /headers?a=1|Cookie: tenant=t|Secret: s|Tenant: forged|Reply-X-Powered-By: a', 'GET /headers|Reply-Status: 404',
    'GET /old/moved/a%20b?c', 'GET /old/here/a?c=3', GET /old/again/headers, GET /old/again/metrics, PUT /old, HEAD /read, PUT /read]
