"""A database on a replicated volume keeps every row through a live migration and a power cut, between Btrfs and XFS."""

rows = []


def insert(count):
    for _ in range(count):
        rows.append(str(len(rows)))
        sql(alpha, "shop-0", f"INSERT INTO orders VALUES ({rows[-1]})")


def assert_all_rows():
    found = sql(alpha, "shop-0", "PRAGMA integrity_check; SELECT id FROM orders ORDER BY id").split()
    assert found == ["ok", *rows], found


with subtest("the guest runs under KVM, with a copy in sync"):
    beta.file_system = "btrfs"
    gamma.file_system = "xfs"
    start_all()
    wait_for_cluster(machines)
    boot = wait_for_answer(alpha, "shop-0")
    assert "kvm-clock" in alpha.succeed(f"curl --silent http://{address('shop-0')}/clocks")
    first, second = wait_until_in_sync(machines, "shop-0")
    sql(alpha, "shop-0", "CREATE TABLE orders (id INTEGER)")
    insert(3)

with subtest("it migrates live"):
    migrate(alpha, "shop-0", second)
    assert wait_for_answer(alpha, "shop-0") == boot
    insert(2)
    assert wait_until_in_sync(machines, "shop-0") == (second, first)
    assert_all_rows()

with subtest("it fails over after a power cut that follows a commit"):
    insert(3)
    second.crash()
    assert wait_for_vm([alpha, first], "shop-0") is first
    assert_all_rows()
    assert len(heartbeats.runs("shop-0")) == 2
