//! Tests that actual and estimated costs are equal to the figures that Kubernetes keeps stable
//! between releases.

use serde_json::json;

use super::evaluate_rule_with_costs;

#[test]
fn costs_match_kubernetes() {
    let sample = json!({
        "n": 1, "m": 1, "s": "x", "t": "x", "list": [1], "set": [1], "map": {"*": 1},
        "objs": [{"k": "x", "v": "x", "w": "x"}],
        "a": {"b": {"c": 1}},
    });
    let object = json!({
        "n": 5, "m": 5, "s": "Rook takes 👑", "t": "Rook takes 👑",
        "list": [1, 1, 2, 2, 3, 3, 4, 5], "set": [1, 2, 3], "map": {"b": 1, "d": 2},
        "objs": [{"k": "a1", "v": "b1"}, {"k": "a2", "v": "b2"}, {"k": "a3", "v": "b3", "w": "z"}],
        "a": {"b": {"c": 4}},
    });
    // Each case has a rule, its cost at run time, and its estimated cost.
    let cases = [
        ("self.n == self.m", 5, 4),
        ("type(self.n) == int", 4, 4),
        ("double(5) < 10.0", 1, 2),
        ("double(self.n) < 10.0", 4, 4),
        ("self.s.startsWith('Rook')", 4, 3),
        ("!self.s.startsWith('knight')", 5, 4),
        ("self.s.matches('^[^0-9]*$')", 8, 943_721),
        ("size(self.s) == 12", 4, 4),
        ("self.s.charAt(3) == 'k'", 4, 4),
        ("self.s.indexOf('o') == 1", 4, 314_576),
        ("self.s.replace(' ', 'x') == 'Rookxtakesx👑'", 7, 629_150),
        ("self.s.split(' ') == ['Rook', 'takes', '👑']", 6, 629_159),
        ("self.s.substring(4, 10).trim() == 'takes'", 6, 629_149),
        ("self.s.upperAscii() == 'ROOK TAKES 👑'", 6, 314_577),
        ("1 in self.list", 10, 1_572_865),
        ("has(self.list)", 1, 1),
        ("has(self.a.b.c)", 3, 3),
        ("!has(self.objs[0].w)", 4, 4),
        ("self.set + [4, 5] == [1, 2, 3, 4, 5]", 4, 24),
        ("'b' in self.map", 3, 3),
        ("self.map.all(k, self.map[k] > 0)", 17, 3_595_115),
        ("self.map.exists_one(k, self.map[k] == 2)", 14, 2_696_338),
        ("size(self.map.filter(k, self.map[k] > 1)) == 1", 26, 8_089_017),
        ("self.objs.all(m, m.k.startsWith('a'))", 21, 6_291_453),
        ("self.objs.all(m, !has(m.w) || m.w == 'z')", 21, 8_388_603),
        ("self.objs.exists(m, m.k.endsWith('1'))", 13, 7_340_028),
        ("self.objs.exists_one(m, m.k == 'a3')", 15, 5_242_879),
        ("!self.objs.all(m, m.k.endsWith('1'))", 18, 6_291_454),
        ("!self.objs.exists(m, m.v == 'x')", 25, 7_340_029),
        ("size(self.objs.filter(m, m.k == 'a1')) == 1", 27, 16_777_215),
        ("self.objs.exists(m, m.k == 'a1' && m.v == 'b1')", 16, 10_485_753),
        ("self.objs.map(m, m.v).exists(v, v == 'b1')", 55, 19_922_939),
        ("self.list.all(e, e > 0)", 43, 7_864_318),
        ("self.list.exists(e, e > 2)", 36, 9_437_181),
        ("!self.list.all(e, e < 2)", 21, 7_864_319),
        ("size(self.list.filter(e, e%2 == 0)) == 3", 68, 25_165_823),
        ("self.list.map(e, e * 20).filter(e, e > 50).exists(e, e == 60)", 194, 53_477_367),
        ("sets.contains(self.set, [1])", 6, 1_572_876),
        ("sets.equivalent(self.set, [1, 2, 3])", 21, 9_437_191),
        ("self.n == 5 ? self.m == 5 : self.s == 'x'", 6, 5),
    ];
    let mut wrong = Vec::new();
    for (rule, cost, estimate) in cases {
        let (result, actual, estimated) = evaluate_rule_with_costs(rule, &sample, &object);
        assert_eq!(result, Ok(true), "{rule}");
        if (actual, estimated) != (cost, estimate) {
            wrong.push(format!("{rule}: {actual}, {estimated} instead of {cost}, {estimate}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
