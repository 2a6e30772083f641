"""A RaftConfig that an earlier release has pickled."""

import pickle  # noqa: TID251

from aegis_replication import RaftConfig


def test_pickle_without_a_later_setting_gets_its_default():
    earlier = RaftConfig(1, [2, 3])
    del vars(earlier)["wait_for_all_founders"]

    assert pickle.loads(pickle.dumps(earlier)) == RaftConfig(1, [2, 3])
