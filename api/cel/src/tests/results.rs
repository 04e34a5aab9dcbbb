//! Tests of CEL's operators, macros and functions. Most tests list expressions that must evaluate
//! to true.

use serde_json::json;

use super::evaluate;

fn assert_all_true(expressions: &[&str]) {
    let object = json!({
        "name": "web",
        "replicas": 3,
        "labels": {"app": "web", "tier": "front"},
        "items": [{"k": "a", "v": 1}, {"k": "b", "v": 2}, {"k": "c"}],
        "none": null,
    });
    for expression in expressions {
        assert_eq!(evaluate(expression, &object).0.as_deref(), Ok("true"), "{expression}");
    }
}

#[test]
fn literals_and_operators() {
    assert_all_true(&[
        "1 + 2 * 3 == 7 && (1 + 2) * 3 == 9 && 7 / 2 == 3 && 7 % 4 == 3 && -7 / 2 == -3",
        "7.0 / 2.0 == 3.5 && 2u + 3u == 5u && 0xff == 255 && 1e3 == 1000.0 && .5 == 0.5",
        "-9223372036854775808 < 0 && - -1 == 1 && !!true",
        "'a' + 'b' == \"ab\" && 'a' < 'b' && r'\\d' == '\\\\d' && '''a'b''' == 'a\\'b'",
        "'\\u00e9\\x41\\101\\n' == 'éAA\\n' && b'\\xff' != b'a' && b'é' == bytes('é')",
        "[1, 2] + [3] == [1, 2, 3] && 2 in [1, 2] && !(3 in [1, 2]) && [1, 2][1] == 2",
        "{'a': 1}['a'] == 1 && {'a': 1}.a == 1 && 'a' in {'a': 1} && {1: 'x'}[1] == 'x'",
        "true ? true : false && false",
        "1 < 1.5 && 2u > 1 && dyn(1) == 1.0 && dyn(1) == 1u && dyn('1') != 1",
        "false && 1 / 0 == 1 || true",
        "1 / 0 == 1 || true",
        "!(1 / 0 == 1 && false)",
        "type(1) == int && type('') == string && type(1.0) == double && type(null) == null_type",
        "type([]) == list && type({}) == map && type(int) == type && type(b'') == bytes",
        "// a comment\n1 == 1",
    ]);
}

#[test]
fn fields_and_keys() {
    assert_all_true(&[
        "object.name == 'web' && object['name'] == 'web' && object.labels.app == 'web'",
        "has(object.labels.app) && !has(object.labels.x) && has(object.none)",
        "object.none == null && object.?x.y.orValue(5) == 5 && object.?replicas.value() == 3",
        "!has(object.none.x) && !has(object.replicas.x)",
        "object.none.?x.y.orValue(5) == 5 && !object.none[?'x'].hasValue()",
        "object.labels[?'app'].orValue('') == 'web' && !object.labels[?'x'].hasValue()",
        "{'a': {'b': 'c'}}.?a.?b.orValue('') == 'c' && {'a': {'b': 1}}.?x[?'b'].orValue(2) == 2",
        "object.items[?9].orValue({}) == {} && object.items[0].v == 1",
    ]);
}

#[test]
fn macros() {
    assert_all_true(&[
        "[1, 2, 3].all(x, x > 0) && ![1, 2, 3].all(x, x > 1) && [].all(x, false)",
        "[1, 2, 3].exists(x, x > 2) && ![1, 2, 3].exists(x, x > 3) && ![].exists(x, true)",
        "[1, 2, 3].exists_one(x, x > 2) && ![1, 2, 3].exists_one(x, x > 1)",
        "[1, 2, 3].map(x, x * 2) == [2, 4, 6] && [1, 2, 3].map(x, x > 1, x * 2) == [4, 6]",
        "[1, 2, 3].filter(x, x != 2) == [1, 3] && {'a': 1, 'b': 2}.filter(k, k != 'a') == ['b']",
        "object.labels.all(k, k.size() > 2) && object.labels.exists(k, object.labels[k] == 'web')",
        "object.items.exists(i, i.v == 2) && !object.items.all(i, i.v < 2)",
        "object.items.all(i, !has(i.v) || i.v > 0)",
        "[1, 2, 3].all(i, v, i < v) && {'a': 'b'}.exists(k, v, k == 'a' && v == 'b')",
        "[1, 1, 2].existsOne(i, v, i == 2 && v == 2)",
        "[1, 2, 3].transformList(i, v, i * v + v) == [1, 4, 9]",
        "[1, 2, 3].transformList(i, v, i % 2 == 0, i * v + v) == [1, 9]",
        "[1, 2, 3].transformMap(i, v, i * v + v) == {0: 1, 1: 4, 2: 9}",
        "{'greeting': 'hello'}.transformMap(k, v, v + '!') == {'greeting': 'hello!'}",
        "{'greeting': 'hello'}.transformMapEntry(k, v, {v: k}) == {'hello': 'greeting'}",
        "[[1, 2], [3]].all(l, l.all(x, x > 0 && size(l) > 0))",
    ]);
}

#[test]
fn optionals() {
    assert_all_true(&[
        "optional.of(1).hasValue() && !optional.none().hasValue()",
        "optional.of(1).value() == 1 && optional.none().orValue(2) == 2",
        "optional.none().or(optional.of(3)).value() == 3",
        "optional.ofNonZeroValue('').orValue('x') == 'x'",
        "optional.of(2).optMap(x, x * 2).value() == 4 && !optional.none().optMap(x, x).hasValue()",
        "optional.of([1]).optFlatMap(l, l[?0]).value() == 1",
        "[?optional.of(1), ?optional.none(), 2] == [1, 2]",
        "{?'a': optional.none(), 'b': 1} == {'b': 1}",
        "[1, 2].first().value() == 1 && [1, 2].last().value() == 2 && ![].first().hasValue()",
        "optional.unwrap([optional.of(1), optional.none()]) == [1]",
        "optional.of(1) == optional.of(1) && optional.of(1) != optional.none()",
    ]);
}

#[test]
fn conversions_and_times() {
    assert_all_true(&[
        "int('42') == 42 && int(4.9) == 4 && int(5u) == 5 && uint('7') == 7u && double('1.5') == \
         1.5",
        "string(42) == '42' && string(10.5) == '10.5' && string(true) == 'true'",
        "string(1e6) == '1e+06' && string(0.00001) == '1e-05' && string(b'abc') == 'abc'",
        "bool('true') && !bool('0')",
        "duration('1h2m3s4ms') == duration('1h2m') + duration('3s4ms')",
        "string(duration('1h2m3s4ms')) == '3723.004s' && duration('90m').getHours() == 1",
        "duration('90m').getMinutes() == 90 && duration('1500ms').getMilliseconds() == 1500",
        "timestamp('2011-08-18T00:00:00.000+01:00') + duration('19h3m37s10ms') == \
         timestamp('2011-08-18T19:03:37.010+01:00')",
        "timestamp('2011-08-18T19:03:37.01+01:00').getDate('01:00') == 18",
        "timestamp('2023-12-25T10:20:30.5Z').getFullYear() == 2023",
        "timestamp('2023-12-25T10:20:30.5Z').getMonth() == 11",
        "timestamp('2023-12-25T10:20:30.5Z').getDayOfWeek() == 1",
        "timestamp('2023-12-25T10:20:30.5Z').getDayOfYear() == 358",
        "timestamp('2023-12-25T10:20:30.5Z').getDayOfMonth() == 24",
        "timestamp('2023-12-25T10:20:30.5Z').getMilliseconds() == 500",
        "timestamp('2023-12-25T00:00:00Z') - timestamp('2023-12-24T00:00:00Z') == duration('24h')",
        "string(timestamp('2000-01-01T00:00:00.000Z')) == '2000-01-01T00:00:00Z'",
        "int(timestamp(1000)) == 1000",
    ]);
}

#[test]
fn strings() {
    assert_all_true(&[
        "'hello'.startsWith('he') && 'hello'.endsWith('lo') && 'hello'.contains('ell')",
        "size('Rook 👑') == 6 && 'Rook 👑'.charAt(5) == '👑' && 'abc'.charAt(3) == ''",
        "'hello mellow'.indexOf('ello') == 1 && 'hello mellow'.indexOf('ello', 2) == 7",
        "'hello mellow'.indexOf('x') == -1 && 'hello mellow'.lastIndexOf('ello') == 7",
        "'hello mellow'.lastIndexOf('ello', 6) == 1 && 'abc'.indexOf('') == 0",
        "'TacoCat'.lowerAscii() == 'tacocat' && 'TacoCÆt'.upperAscii() == 'TACOCÆT'",
        "'hello hello'.replace('he', 'we') == 'wello wello'",
        "'hello hello'.replace('he', 'we', 1) == 'wello hello' && 'ab'.replace('', '_') == '_a_b_'",
        "'hello hello'.replace('he', 'we', 0) == 'hello hello'",
        "'hello hello hello'.split(' ') == ['hello', 'hello', 'hello']",
        "'hello hello hello'.split(' ', 2) == ['hello', 'hello hello'] && 'a b'.split(' ', 0) == \
         []",
        "'a b'.split(' ', -1) == ['a', 'b'] && 'héy'.split('') == ['h', 'é', 'y'] && ''.split('') \
         == []",
        "'tacocat'.substring(4) == 'cat' && 'tacocat'.substring(0, 4) == 'taco'",
        "'  trim  '.trim() == 'trim' && ['a', 'b'].join() == 'ab' && ['a', 'b'].join('-') == 'a-b'",
        "'this is %s'.format(['a test']) == 'this is a test' && '100%%'.format([]) == '100%'",
        "'%d %s %f %s %s'.format([1, 'abc', 1.0, duration('1m'), \
         timestamp('2000-01-01T00:00:00.000Z')]) == '1 abc 1.000000 60s 2000-01-01T00:00:00Z'",
        "'%e'.format([3.14]) == '3.140000 × 10⁰⁰' && '%.2f'.format([1234.5]) == '1,234.50'",
        "'%o %o %o'.format([7, 8, 9]) == '7 10 11' && '%b %b %b'.format([7, 8, 9]) == '111 1000 \
         1001'",
        "'%x %X %x'.format([255, 255, 'hi']) == 'ff FF 6869'",
        "'%s'.format([['a', 1, true]]) == '[\"a\", 1, true]' && '%s'.format([{'b': 1, 'a': 2}]) \
         == '{\"a\":2, \"b\":1}'",
        "strings.quote('a\"b') == '\"a\\\\\"b\"'",
    ]);
}

#[test]
fn lists_and_sets() {
    assert_all_true(&[
        "[1, 2, 2].isSorted() && !['b', 'a'].isSorted() && [].isSorted()",
        "[1, 3].sum() == 4 && [1.5, 2.5].sum() == 4.0 && [duration('1s'), duration('2s')].sum() \
         == duration('3s')",
        "[1, 3].max() == 3 && ['a', 'c'].min() == 'a' && [].sum() == 0",
        "[1, 2, 2, 3].indexOf(2) == 1 && [1, 2, 2, 3].lastIndexOf(2) == 2 && [1].indexOf(5) == -1",
        "[1, 2, 3, 4].slice(1, 3) == [2, 3] && [[1], [2, 3]].flatten() == [1, 2, 3]",
        "[[[1], [2]], [[3]]].flatten(2) == [1, 2, 3] && [1, 2].reverse() == [2, 1]",
        "[1, 2, 2, 3].distinct() == [1, 2, 3] && [3, 1, 2].sort() == [1, 2, 3]",
        "['bb', 'a'].sortBy(s, size(s)) == ['a', 'bb'] && lists.range(3) == [0, 1, 2]",
        "sets.contains([1, 2, 3], [2, 3]) && !sets.contains([], [1]) && sets.contains([], [])",
        "sets.equivalent([1], [1, 1]) && sets.equivalent([1, 2, 3], [3, 2, 1])",
        "sets.intersects([1], [1, 2]) && !sets.intersects([1], [])",
    ]);
}

#[test]
fn libraries() {
    assert_all_true(&[
        "url('/a?k=v#part').getQuery() == {'k': ['v']} && type(ip('::1')) == net.IP",
        "'abc 123'.matches('^[a-z]+ \\\\d+$') && matches('abc', 'b')",
        "'abc 123'.find('[0-9]+') == '123' && 'abc'.find('x') == ''",
        "'123 abc 456'.findAll('[0-9]+') == ['123', '456'] && '1 2 3'.findAll('[0-9]', 1) == ['1']",
        "url('https://example.com:80/path?a=1&a=2&b=x%20y').getHost() == 'example.com:80'",
        "url('https://example.com:80/').getHostname() == 'example.com' && \
         url('https://example.com/').getPort() == ''",
        "url('https://[::1]:80/').getHostname() == '::1' && url('https://[::1]:80/').getPort() == \
         '80'",
        "url('https://example.com/path with spaces/').getEscapedPath() == '/path%20with%20spaces/'",
        "url('https://example.com/?k1=a&k2=b&k2=c').getQuery() == {'k1': ['a'], 'k2': ['b', 'c']}",
        "url('/path').getScheme() == '' && url('HTTPS://x/').getScheme() == 'https'",
        "isURL('https://user:pass@example.com:80/path?query=val#fragment') && isURL('/absolute-path')",
        "!isURL('https://a:b:c/') && !isURL('../relative-path') && !isURL('')",
        "isIP('127.0.0.1') && isIP('::1') && !isIP('127.0.0.256') && !isIP(':::1') && \
         !isIP('01.2.3.4')",
        "ip('192.168.0.1').family() == 4 && ip('::1').family() == 6 && \
         ip('127.0.0.1').isLoopback()",
        "ip('0.0.0.0').isUnspecified() && ip('224.0.0.1').isLinkLocalMulticast()",
        "ip('169.254.169.254').isLinkLocalUnicast() && ip('192.168.0.1').isGlobalUnicast()",
        "!ip('255.255.255.255').isGlobalUnicast() && !isIP('::ffff:1.2.3.4')",
        "ip.isCanonical('127.0.0.1') && !ip.isCanonical('2001:DB8::ABCD')",
        "string(ip('2001:db8::abcd')) == '2001:db8::abcd'",
        "isCIDR('192.168.0.0/16') && !isCIDR('192.168.0.0/') && !isCIDR('10.0.0.0/33')",
        "cidr('192.168.0.0/24').containsIP('192.168.0.1') && !cidr('192.168.0.0/24').containsIP(ip('192.168.1.1'))",
        "cidr('192.168.0.0/24').containsCIDR('192.168.0.0/25') && !cidr('192.168.0.0/24').containsCIDR(cidr('192.168.0.0/23'))",
        "cidr('192.168.0.1/24').ip() == ip('192.168.0.1') && cidr('192.168.0.1/24').masked() == \
         cidr('192.168.0.0/24')",
        "cidr('192.168.0.0/24').prefixLength() == 24 && string(cidr('::1/128')) == '::1/128'",
        "isSemver('1.0.0') && isSemver('0.1.0-alpha.1') && !isSemver('v1.0') && isSemver('v1.0', \
         true)",
        "semver('1.2.3').major() == 1 && semver('1.2.3').minor() == 2 && semver('1.2.3').patch() \
         == 3",
        "semver('1.2.3').compareTo(semver('2.0.0')) == -1 && \
         semver('1.0.0').isGreaterThan(semver('1.0.0-rc.1'))",
        "semver('01.01.01', true) == semver('1.1.1') && semver('1', \
         true).isLessThan(semver('1.0.1'))",
    ]);
}

#[test]
fn messages_become_json() {
    let cases = [
        ("Object{spec: Object.spec{replicas: object.replicas + 1}}", r#"{"spec":{"replicas":4}}"#),
        (
            "[JSONPatch{op: 'add', path: '/a', value: {'b': [1.5]}}]",
            r#"[{"op":"add","path":"/a","value":{"b":[1.5]}}]"#,
        ),
        ("Object{?a: optional.none(), b: 1}", r#"{"b":1}"#),
    ];
    for (expression, json) in cases {
        let result = evaluate(expression, &json!({"replicas": 3})).0;
        assert_eq!(result.as_deref(), Ok(json), "{expression}");
    }
    // The type name of a nested object must be the path of its field.
    for (expression, wrong) in [
        ("Object{spec: Object.specx{replicas: 1}}", "Object.specx"),
        ("Object{items: [Object.item{}]}", "Object.item"),
        ("Object{spec: Object{}}", "Object"),
    ] {
        let err = evaluate(expression, &json!({})).0.unwrap_err();
        assert!(err.contains(&format!("unexpected type name \"{wrong}\"")), "{err}");
    }
}
