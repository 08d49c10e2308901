"""Importing Jepsen logs and EDN histories, including the meaning of each completion type."""

import pytest

from plasmacloud.verify.history_import import UnreadableHistory, guess_model, read_history
from plasmacloud.verify.linearizability import check
from plasmacloud.verify.models import (
    ABSENT,
    Add,
    Append,
    Cas,
    Counter,
    GrowSet,
    Insert,
    Read,
    Register,
    Text,
    Write,
)
from plasmacloud.verify.operations import UNKNOWN
from plasmacloud.verify.search import Answer

JEPSEN = """\
INFO  jepsen.core - starting
INFO  jepsen.util - 0\t:invoke\t:read\tnil
INFO  jepsen.util - 1\t:invoke\t:write\t4
INFO  jepsen.util - 0\t:ok\t:read\tnil
INFO  jepsen.util - 1\t:ok\t:write\t4
INFO  jepsen.util - :nemesis\t:info\t:start\tnil
INFO  jepsen.util - 2\t:invoke\t:cas\t[4 1]
INFO  jepsen.util - 0\t:invoke\t:cas\t[3 0]
INFO  jepsen.util - 2\t:ok\t:cas\t[4 1]
INFO  jepsen.util - 0\t:fail\t:cas\t[3 0]
INFO  jepsen.util - 1 \t:invoke :write \t2 \t:hint 0
INFO  jepsen.util - 3\t:invoke\t:read\tnil
INFO  jepsen.util - 1\t:info\t:write\t:timed-out
INFO  jepsen.util - 3\t:fail\t:read\t:timed-out
INFO  jepsen.util - 0\t:invoke\t:cas\t[1 5]
INFO  jepsen.util - 0\t:fail\t:cas\t:timed-out
INFO  jepsen.util - 5\t:invoke\t:write\t9
"""

PAIRS = """\
{:process 0, :type :invoke, :f :put, :key "8", :value "x 5 0 y"}
{:process 1, :type :invoke, :f :append, :key "8", :value "say \\"z\\""}
{:process 0, :type :ok, :f :put, :key "8", :value "x 5 0 y"}
{:process 1, :type :ok, :f :append, :key "8", :value "say \\"z\\""}
{:process 0, :type :invoke, :f :get, :key "8", :value nil}
{:process 0, :type :ok, :f :get, :key "8", :value "x 5 0 ysay \\"z\\""}
{:process 0, :type :invoke, :f :get, :key "9", :value nil}
{:process 0, :type :ok, :f :get, :key "9", :value ""}
"""


def test_a_valid_jepsen_log_is_parsed_and_linearizable() -> None:
    found = read_history(JEPSEN.splitlines(), Register())
    assert [(each.client, each.input, each.output) for each in found] == [
        (0, Read(), ABSENT),
        (1, Write(4), None),
        (2, Cas(4, 1), True),
        (0, Cas(3, 0), False),
        (1, Write(2), UNKNOWN),
        (0, Cas(1, 5), UNKNOWN),
        (5, Write(9), UNKNOWN),
    ]
    assert (found[0].invoke_ns, found[0].return_ns) == (2_000_000, 4_000_000)
    assert check(found, Register()).answer is Answer.OK


def test_a_jepsen_log_with_a_false_cas_result_is_a_violation() -> None:
    lines = JEPSEN.replace(":fail\t:cas\t[3 0]", ":ok\t:cas\t[3 0]").splitlines()
    (example,) = check(read_history(lines, Register()), Register()).violations()
    assert [each.input for each in example.stuck] == [Cas(3, 0)]


def test_a_text_append_history_is_parsed_and_checked() -> None:
    found = read_history(PAIRS.splitlines(), Text())
    assert [each.key for each in found] == ["8", "8", "8", "9"]
    assert found[1].input == Append('say "z"')
    assert check(found, Text()).answer is Answer.OK
    lied = PAIRS.replace('"x 5 0 ysay', '"x 5 0 y_say')
    assert check(read_history(lied.splitlines(), Text()), Text()).answer is Answer.VIOLATION


def test_add_is_an_insert_for_sets_and_an_increment_for_counters() -> None:
    lines = [
        "{:process 0, :type :invoke, :f :add, :value 3, :time 12, :index 0}",
        "{:process 0, :type :ok, :f :add, :value 3, :time 14, :index 1}",
        "{:process 0, :type :invoke, :f :read, :value nil}",
    ]
    as_set = read_history([*lines, "{:process 0, :type :ok, :f :read, :value #{3}}"], GrowSet())
    assert [(each.input, each.output) for each in as_set] == [(Insert(3), None), (Read(), frozenset({3}))]
    as_counter = read_history([*lines, "{:process 0, :type :ok, :f :read, :value 3}"], Counter())
    assert [(each.input, each.output) for each in as_counter] == [(Add(3), None), (Read(), 3)]


NEW_LOG = """\
2024-05-20 14:29:42,412{GMT}\tINFO\t[jepsen worker 0] jepsen.util: 0\t:invoke\t:write\t1
2024-05-20 14:29:42,413{GMT}\tINFO\t[jepsen nemesis] jepsen.util: :nemesis\t:info\t:kill\t["n1"]
2024-05-20 14:29:42,415{GMT}\tINFO\t[jepsen worker 0] jepsen.util: 0\t:ok\t:write\t1
2024-05-20 14:29:42,512{GMT}\tWARN\t[jepsen worker 1] jepsen.core: slow
2024-05-20 14:29:42,512{GMT}\tINFO\t[jepsen worker 1] jepsen.util: 1\t:invoke\t:cas\t[1 2]
2024-05-20 14:29:42,515{GMT}\tINFO\t[jepsen worker 1] jepsen.util: 1\t:fail\t:cas\t[1 2]\t:connection-refused
"""


def test_the_newer_jepsen_log_format_is_parsed() -> None:
    (write,) = read_history(NEW_LOG.splitlines(), Register())
    assert (write.client, write.input, write.known) == (0, Write(1), True)


def test_tagged_and_multiline_edn_records_are_parsed() -> None:
    text = """; a vector, tagged records, one of them on several lines
    [#jepsen.history.Op{:index 0, :process 0, :type :invoke, :f :write, :value 1} {:process 0, :type :ok,
      :f :write, :value 1} #_{:process 9, :type :invoke, :f :write, :value 9}
     {:process :nemesis, :type :info, :f :start}
     {:process 1, :type :invoke, :f :read} {:process 1, :type :ok, :f :read, :value 1}]"""
    write, read = read_history(text.splitlines(), Register())
    assert (write.input, read.output) == (Write(1), 1)
    assert write.return_ns is not None
    assert write.invoke_ns < write.return_ns < read.invoke_ns


def test_pairs_of_a_key_and_a_value_are_a_history_of_many_keys() -> None:
    lines = [
        "{:process 0, :type :invoke, :f :write, :value [7 1]}",
        "{:process 0, :type :ok, :f :write, :value [7 1]}",
        "{:process 0, :type :invoke, :f :cas, :value [8 [1 2]]}",
        "{:process 0, :type :info, :f :cas, :value [8 [1 2]], :error :timeout}",
        "{:process 1, :type :invoke, :f :read, :value [7 nil]}",
        "{:process 1, :type :ok, :f :read, :value [7 1]}",
    ]
    found = read_history(lines, Register())
    assert [(each.key, each.input, each.output) for each in found] == [
        ("7", Write(1), None),
        ("8", Cas(1, 2), UNKNOWN),
        ("7", Read(), 1),
    ]


def test_values_that_are_pairs_themselves_have_no_key() -> None:
    lines = [
        "{:process 0, :type :invoke, :f :write, :value [7 1]}",
        "{:process 0, :type :ok, :f :write, :value [7 1]}",
        "{:process 1, :type :invoke, :f :read, :value nil}",
        "{:process 1, :type :ok, :f :read, :value [7 1]}",
    ]
    assert [(each.key, each.input) for each in read_history(lines, Register())] == [("", Write((7, 1))), ("", Read())]


@pytest.mark.parametrize(("name", "reads"), [("set", "#{1 2}"), ("set", "[1 2]"), ("counter", "3"), ("counter", "nil")])
def test_the_model_follows_from_the_operations(name: str, reads: str) -> None:
    lines = ["{:process 0, :type :ok, :f :add, :value 1}", f"{{:process 0, :type :ok, :f :read, :value {reads}}}"]
    assert guess_model("\n".join(lines)) == name
    assert guess_model(PAIRS) == "text"
    assert guess_model(JEPSEN) == "register"


def test_an_operation_of_another_model_is_refused() -> None:
    with pytest.raises(UnreadableHistory, match="line 1: :add is not an operation of the model register"):
        read_history(["{:process 0, :type :invoke, :f :add, :value 1}"], Register())


def test_reading_a_failed_write_is_a_violation() -> None:
    lines = [
        "{:process 0, :type :invoke, :f :write, :value 1}",
        "{:process 0, :type :fail, :f :write, :value 1, :error :no-leader}",
        "{:process 1, :type :invoke, :f :read, :value nil}",
        "{:process 1, :type :ok, :f :read, :value 1}",
    ]
    assert check(read_history(lines, Register()), Register()).answer is Answer.VIOLATION


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["nothing of the kind"], "line 1: 'nothing of the kind' is not a history event"),
        ([], "no operations"),
        (["", "0 :invoke :write 1", "0 ok"], "line 3: '0 ok' is not a history event"),
        (["[{:process 0, :type :invoke, :f :read}", "7]"], "line 2: 7 is not an operation"),
        (["{:process 0, :type :done, :f :read}"], "line 1: the map has no :process or no known :type"),
        (["{:process 0, :type :invoke, :f :cas, :value 1}"], "line 1: :cas needs two values, not 1"),
        (["{:process 0, :type :invoke, :f :fly, :value nil}"], "line 1: unknown operation :fly"),
        (["{:process 0, :type :invoke, :f :read}"] * 2, "line 2: process 0 already has an operation in progress"),
        (["{:process 0, :type :invoke, :f :cas, :value [1 2}"], "has no closing ]"),
    ],
)
def test_a_malformed_history_is_refused(lines: list[str], message: str) -> None:
    with pytest.raises(UnreadableHistory, match=message):
        read_history(lines, Register())
