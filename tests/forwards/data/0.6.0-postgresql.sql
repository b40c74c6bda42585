-- A dump of a table that pybroker 0.6.0 has written. `state` began with text, `watts` with a number.
CREATE TABLE public.states (
    message_id text NOT NULL,
    received_at timestamp with time zone NOT NULL,
    n numeric,
    state numeric,
    watts numeric,
    late text,
    watts_text text,
    state_text text
);
COMMENT ON TABLE public.states IS 'pybroker forwards may add columns';
COMMENT ON COLUMN public.states.late IS 'pybroker forwards may change this type';
INSERT INTO public.states VALUES ('004358641082904ebd7d0a78ba503ccb', '2026-12-31 06:02:23.89+00', 0, NULL, 0.30000000000000004, NULL, NULL, 'fault');
INSERT INTO public.states VALUES ('defc96dc005ff6e973a107b4383223c6', '2026-12-31 06:02:23.89+00', 1, 1.10, NULL, NULL, 'unavailable', '1.10');
INSERT INTO public.states VALUES ('ad05abcc54deaf05a7e1b867271ef89a', '2026-12-31 06:02:23.89+00', 2, 0, 7, NULL, '007', NULL);
INSERT INTO public.states VALUES ('f1b7ac01e6bd9c95ff55021632ad5f12', '2026-12-31 06:02:23.89+00', 3, NULL, 1800, NULL, NULL, 'fault');
ALTER TABLE ONLY public.states
    ADD CONSTRAINT states_pkey PRIMARY KEY (received_at, message_id);
