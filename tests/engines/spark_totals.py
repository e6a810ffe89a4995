"""An application for Spark: print the column types and each region's totals of a Parquet file, which is the argument."""

import json
import sys

from pyspark.sql import SparkSession

session = (
    SparkSession.builder.master("local[1]")
    .config("spark.ui.enabled", "false")
    .config("spark.driver.host", "127.0.0.1")
    .config("spark.driver.bindAddress", "127.0.0.1")
    .config("spark.driver.extraJavaOptions", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")  # a cheaper start
    .config("spark.sql.shuffle.partitions", "2")
    .getOrCreate()
)
accounts = session.read.parquet(sys.argv[1])
accounts.createTempView("accounts")
rows = session.sql("SELECT region, count(*), sum(points), sum(balance) FROM accounts GROUP BY region").collect()
totals = {region: [str(value) for value in values] for region, *values in rows}
print(json.dumps({"types": dict(accounts.dtypes), "totals": totals}))
session.stop()
