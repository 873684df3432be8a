import tracemalloc

import numpy as np
import pytest
from scipy.sparse import csr_array
from sklearn.preprocessing import StandardScaler

from paramserver.tabular.encoding import Standardizer
from paramserver.tabular.shards.feature_moments import find_large_feature, moments
from paramserver.wire.errors import DataError
from paramserver.wire.statistics.moments import combine


def dense():
    return np.random.default_rng(0).normal(3, 2, (57, 5))


def sparse():
    values = np.random.default_rng(0).random((57, 5))
    return csr_array(np.where(values < 0.3, values, 0.0))


@pytest.mark.parametrize("x", [dense(), sparse()], ids=["dense", "csr"])
@pytest.mark.parametrize("block_values", [1, 20, 1 << 20])
def test_combined_moments_of_unequal_shards_match_numpy_on_all_rows(x, block_values, monkeypatch):
    monkeypatch.setattr("paramserver.tabular.selection.BLOCK_VALUES", block_values)
    total = combine([moments(x[0:10]), moments(x[10:11]), moments(x[11:57])])
    whole = x if isinstance(x, np.ndarray) else x.toarray()
    np.testing.assert_allclose(total.mean, whole.mean(axis=0), rtol=1e-12)
    np.testing.assert_allclose(total.std, whole.std(axis=0), rtol=1e-12)


@pytest.mark.parametrize("kind", [np.array, np.asfortranarray, csr_array])
@pytest.mark.parametrize("block_values", [1, 20, 1 << 20])
@pytest.mark.parametrize("has_gaps", [False, True])
def test_weights_and_missing_values_count_as_in_scikit_learn(kind, block_values, has_gaps, monkeypatch):
    monkeypatch.setattr("paramserver.tabular.selection.BLOCK_VALUES", block_values)
    random, x = np.random.default_rng(0), sparse().toarray()
    weights = random.integers(0, 3, 57).astype(float)
    x[:, 0] = random.normal(1e6, 1, 57)
    if has_gaps:
        x[random.random(x.shape) < 0.2] = np.nan
    found, expected = moments(kind(x), weights), StandardScaler().fit(x, sample_weight=weights)
    np.testing.assert_allclose(found.mean, expected.mean_, rtol=1e-12)
    np.testing.assert_allclose(found.std, expected.var_**0.5, rtol=1e-9)
    np.testing.assert_allclose(found.count, (weights[:, None] * ~np.isnan(x)).sum(axis=0))


@pytest.mark.parametrize("weights", [None, np.arange(57.0)])
def test_the_result_does_not_depend_on_the_memory_layout(weights):
    x = dense()
    for rows in (x, np.where(x < 0, np.nan, x)):
        of_columns = np.asfortranarray(rows)
        assert moments(of_columns, weights).to_flat().tobytes() == moments(rows, weights).to_flat().tobytes()


def test_weights_of_wide_sparse_rows_need_no_dense_copy():
    x = csr_array((np.ones(2000), np.arange(2000) * 50, np.arange(0, 2001, 2)), shape=(1000, 100_000))
    tracemalloc.start()
    moments(x, np.arange(1000.0))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 0.05 * 8 * 1000 * 100_000


def test_integers_are_computed_in_float64():
    x = np.full((300, 1), 255, dtype=np.uint8)
    x[0] = 0
    np.testing.assert_allclose(moments(x).mean, x.astype(float).mean(axis=0))


@pytest.mark.parametrize("kind", [np.asarray, csr_array], ids=["dense", "csr"])
def test_a_constant_feature_has_zero_deviation_and_keeps_its_scale(kind):
    x = kind(np.column_stack([np.full(1000, 0.1), np.full(1000, 1e9 + 0.3), np.arange(1000.0)]))
    total = combine([moments(x[0:300]), moments(x[300:1000])])
    assert (total.m2[:2] == 0).all()
    assert (Standardizer.from_moments(total).std[:2] == 1).all()


@pytest.mark.parametrize("kind", [np.asarray, csr_array], ids=["dense", "csr"])
def test_a_feature_is_constant_if_only_rows_of_weight_0_differ(kind):
    x, weights = np.full((1000, 2), 0.1), np.random.default_rng(0).random(1000)
    x[::7], weights[::7] = [0, 1e9 + 0.3], 0
    x[1, 0] = np.nan
    assert (Standardizer.from_moments(moments(kind(x), weights)).std == 1).all()
    assert not moments(kind(x), 0 * weights).count.any()


def test_standardised_dense_data_has_mean_0_and_deviation_1():
    x = dense()
    z = Standardizer.from_moments(moments(x)).apply(x)
    np.testing.assert_allclose(z.mean(axis=0), 0, atol=1e-12)
    np.testing.assert_allclose(z.std(axis=0), 1, rtol=1e-12)


def test_sparse_data_is_scaled_and_keeps_its_zeros():
    x = sparse()
    z = Standardizer.from_moments(moments(x)).apply(x)
    assert z.nnz == x.nnz
    np.testing.assert_allclose(z.toarray(), x.toarray() / x.toarray().std(axis=0), rtol=1e-12)


def test_a_feature_that_is_not_finite_is_named():
    x = dense()
    x[3, 2] = np.inf
    with pytest.raises(DataError, match="feature 2"):
        moments(x)


@pytest.mark.parametrize("kind", [np.asarray, csr_array])
def test_the_first_feature_that_is_too_large_to_train_on_is_found(kind):
    x = np.array([[1.0, 0.0, 1500.0, 2019.0], [0.5, -90.0, 700.0, 2020.0]])
    assert find_large_feature(kind(x)) == 2
    assert find_large_feature(kind(x.astype(np.int16))) == 2
    assert find_large_feature(kind(x[:, :2])) is None
