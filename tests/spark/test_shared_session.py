"""A failure of the shared Spark session affects one test, not all that follow it."""

import pytest
from pyspark import SparkContext

from spark import session


@pytest.mark.full
def test_session_recovers_from_a_dead_jvm_and_a_timeout_during_startup(shared_session, monkeypatch, tmp_path):
    def streamed_rows():
        counts = []
        rows = shared_session.get().readStream.schema("value string").text(str(tmp_path))
        writer = rows.writeStream.foreachBatch(lambda batch, _: counts.append(batch.count()))
        writer.trigger(availableNow=True).start().awaitTermination()
        return counts

    def time_out(*args, **kwargs):
        SparkContext._ensure_initialized()
        raise TimeoutError

    (tmp_path / "lines.txt").write_text("a\nb\n")
    assert streamed_rows() == [2]
    SparkContext._gateway.proc.kill()
    SparkContext._gateway.proc.wait()
    with monkeypatch.context() as patch:
        patch.setattr(session, "build", time_out)
        with pytest.raises(TimeoutError):
            shared_session.get()
    assert streamed_rows() == [2]
