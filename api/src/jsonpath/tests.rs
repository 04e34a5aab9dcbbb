use serde_json::json;

use super::*;

#[test]
fn templates() {
    let root = json!({"kind": "List", "items": [
        {"metadata": {"name": "a", "labels": {"app.kubernetes.io/name": "x"}}, "ready": true, "n": 1},
        {"metadata": {"name": "b"}, "ready": false, "n": 2, "c": [{"type": "Ready", "status": "True"}]}
    ]});
    let cases = [
        ("{.kind}", "List"),
        (".kind", "List"),
        ("kind: {.kind}!", "kind: List!"),
        ("{.items[*].metadata.name}", "a b"),
        ("{.items[0].metadata.name}", "a"),
        ("{.items[-1:].metadata.name}", "b"),
        ("{.items[0:1].n}", "1"),
        ("{.items[1].c[?(@.type==\"Ready\")].status}", "True"),
        ("{.items[?(@.n>1)].metadata.name}", "b"),
        ("{.items[?(@.c)].metadata.name}", "b"),
        ("{.items[?(@.ready==true)].n}", "1"),
        ("{range .items[*]}{.metadata.name}={.n}{\"\\n\"}{end}", "a=1\nb=2\n"),
        ("{.items[0].metadata.labels.app\\.kubernetes\\.io/name}", "x"),
        ("{.items[0].metadata['name']}", "a"),
        ("{..name}", "a b"),
        ("{.nothing}", ""),
        ("{.items[0]['metadata'].labels}", "{\"app.kubernetes.io/name\":\"x\"}"),
        ("{.items[0].n} {.items[1].n}", "1 2"),
    ];
    for (template, expected) in cases {
        assert_eq!(Template::parse(template).unwrap().render(&root), expected, "{template}");
    }
}

#[test]
fn broken_templates_are_refused() {
    for template in [
        "{.a",
        "{end}",
        "{.a[}",
        "{.a[?(@.b==)]}",
        "{.a[x]}",
        "{\"a}",
        "{}}{",
        "{*}",
        "{+12.3.0}",
        "{[1}",
        "{[?(.a]}",
        "{....a}",
        r"{\\\}",
        "{[::0]}",
        "{[::-1]}",
        "{[?(@<>1)]}",
        r"{'\x1'}",
    ] {
        assert!(Template::parse(template).is_err(), "{template}");
    }
}

#[test]
fn the_grammar_of_client_go() {
    let root = json!({"n": [0, 1, 2, 3, 4, 5], "none": [], "null": null, "f:a+b": 1, "a.b/c": 2,
        "l": [{"m": {"x": "a"}, "y": 1.5, "s": "())({[]}"}, {"m": {"x": "b"}, "y": 3, "s": "\\'\""}]});
    let cases = [
        ("{.l[].m.x}", "a"),
        ("{ .n [-2] }", "4"),
        ("{.n[1,3, 4:]}", "1 3 4 5"),
        ("{.n[:4:2]}|{.n[1::2]}|{.n[4:6:]}|{.n[0:6:6]}", "0 2|1 3 5|4 5|0"),
        ("{.n[3:-1]}|{.n[0:0]}|{.n[7:7]}|{.n[-7:-7]}", "3 4|||"),
        ("{.l[*]['m.x', 'y']}", "a b 1.5 3"),
        ("{.l[0].m['*']}", "a"),
        (r"{['a\.b/c']} {['a.b/c']} {.f:a+b}", "2 2 1"),
        ("{.n..}", "[0,1,2,3,4,5]"),
        ("{...x} {..l[1].y} {..['x']}", "a b 3 a b"),
        ("{.n[?(@<2)]} {.n[?(+4 <= @)]}", "0 1 4 5"),
        ("{.l[?(.y != 1.5)].y} {.l[?(@..x=='a')].y}", "3 1.5"),
        (r#"{.l[?(@.s == "())({[]}")].y} {.l[?(@.s == '\\\'"')].y}"#, "1.5 3"),
        (r#"{"{"}{' \u00e4\x41\101\t\xc3\xa4'}{1}{-2.5}{true}"#, "{ äAA\tä1-2.5true"),
        ("{.null}", "null"),
        ("{range.n[:2]}{}{@},{ end }", "00,11,"),
        ("{range .l[*]}{$.y}:{range @.m.*}{@}{end}{$.n[1]} {end}!", "1.5:a1 3:b1 !"),
        ("{range .none[*]}{range .a[*]}x{end}y{end}", ""),
        ("{range .l[*]}{.y};", "1.5;3;;"),
        ("${.n[1]}", "$1"),
    ];
    for (template, expected) in cases {
        assert_eq!(Template::parse(template).unwrap().render(&root), expected, "{template}");
    }
}

#[test]
fn work_and_depth_are_limited() {
    let deep = (0..60).fold(json!(1), |inner, _| json!([inner]));
    for path in ["[0,0]".repeat(60), "..[0]".repeat(30)] {
        assert_eq!(RowEvaluator::for_object(&deep).first_value(&path), None, "{path}");
    }
    let ranges = "{range [0,0,0,0]}".repeat(15) + &"x".repeat(1000);
    assert!(Template::parse(&ranges).unwrap().try_render(&deep).is_err());
    for nested in ["{range .a}".repeat(10_000), format!("{{{}", "[?(".repeat(10_000))] {
        assert!(Template::parse(&nested).is_err());
    }
    let mut row = RowEvaluator::for_object(&deep);
    let filled = (0..10_000).filter(|_| row.first_value("[0]").is_some()).count();
    assert!((100..1000).contains(&filled), "columns share the limit: {filled}");
}
