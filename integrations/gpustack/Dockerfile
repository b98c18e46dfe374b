# GPUStack's image with portwarden. Build it in the root of the repository: see README.md.
ARG GPUSTACK_IMAGE=gpustack/gpustack:v2.3.0
FROM $GPUSTACK_IMAGE

COPY clients/python /tmp/portwarden/client
COPY integrations/gpustack /tmp/portwarden/gpustack
# The entrypoint of the image runs `gpustack`, so that name becomes a link to our command.
RUN pip install --no-cache-dir /tmp/portwarden/client /tmp/portwarden/gpustack \
    && ln -sf "$(command -v portwarden-gpustack)" "$(command -v gpustack)" \
    && rm -r /tmp/portwarden

ENV PORTWARDEN_ENDPOINTS=unix:/run/portwarden/portwarden.sock
