"""A program's tests may give a TransactionCoordinator a mock of Client."""

from unittest.mock import AsyncMock, create_autospec

from aegis_replication import Client, TransactionCoordinator


async def test_transaction_commits_on_a_mock_of_client():
    db = create_autospec(Client, instance=True)
    db.transaction.return_value = inner = AsyncMock()

    await (await TransactionCoordinator(db).begin()).commit()

    inner.commit.assert_awaited_once()
