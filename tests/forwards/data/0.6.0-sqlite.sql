-- A dump of a table that pybroker 0.6.0 has written. `state` began with text, `watts` with a number.
PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE IF NOT EXISTS "states" ("message_id" TEXT, "received_at" DATETIME, "n" NUMERIC, "state", "watts" NUMERIC, "late", "watts_text" TEXT, "state_text" TEXT, CONSTRAINT "pybroker forwards may add columns" PRIMARY KEY ("received_at", "message_id"));
INSERT INTO states VALUES('4ba7bd1411c23d9b1de8b2ccfaddf9db','2026-12-31 06:02:20.763000+00:00',0,NULL,0.3000000000000000444,NULL,NULL,'fault');
INSERT INTO states VALUES('5c180a9eec5050fab84ddcf229280ed5','2026-12-31 06:02:20.763000+00:00',1,1.1000000000000000888,NULL,NULL,'unavailable','1.10');
INSERT INTO states VALUES('da3c5f0f0c083eb7eb7d150320d54c93','2026-12-31 06:02:20.763000+00:00',2,0,7,NULL,'007',NULL);
INSERT INTO states VALUES('d9ce1dd86b09c36e6873b509fe6d2e07','2026-12-31 06:02:20.763000+00:00',3,NULL,1800,NULL,NULL,'fault');
COMMIT;
