"""The settings of `rq worker`."""

import jobs

if jobs.SENTINELS:
    SENTINEL = {"INSTANCES": jobs.SENTINELS, "MASTER_NAME": "queue", "DB": jobs.DATABASE}
else:
    REDIS_URL = jobs.URL
