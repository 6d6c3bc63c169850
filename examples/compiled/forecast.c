/* The solver of heat.cpp, which waits at each output for the forecast of `billow infer`, and
   later prints how far off it was. Usage: mpirun -n 4 ./forecast OUTPUTS */
#include <adios2_c.h>
#include <math.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/time.h>

enum { NY = 20, NX = 28 };
static int rank, ranks;
static double T[NY + 2][NX], old[NY + 2][NX]; /* this rank's rows, and a ghost row at each end */
static float forecast[NY][NX];

static void advance(size_t ny) {
  const int below = (rank + ranks - 1) % ranks, above = (rank + 1) % ranks;
  MPI_Sendrecv(T[1], NX, MPI_DOUBLE, below, 0, T[ny + 1], NX, MPI_DOUBLE, above, 0, MPI_COMM_WORLD,
               MPI_STATUS_IGNORE);
  MPI_Sendrecv(T[ny], NX, MPI_DOUBLE, above, 1, T[0], NX, MPI_DOUBLE, below, 1, MPI_COMM_WORLD,
               MPI_STATUS_IGNORE);
  memcpy(old, T, sizeof T);
  for (size_t j = 1; j <= ny; j++)
    for (size_t i = 0; i < NX; i++) {
      const double here = old[j][i], west = old[j][(i + NX - 1) % NX], east = old[j][(i + 1) % NX];
      const double laplacian = west + east + old[j - 1][i] + old[j + 1][i] - 4 * here;
      T[j][i] += 0.25 * (0.1 * laplacian - 0.5 * (here - west));
    }
}

static adios2_io *declare_stream(adios2_adios *adios, const char *name) {
  adios2_io *io = adios2_declare_io(adios, name);
  adios2_set_engine(io, "SST");
  adios2_set_parameter(io, "DataTransport", "WAN");
  return io;
}

int main(int argc, char **argv) {
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  if (argc != 2) MPI_Abort(MPI_COMM_WORLD, 2);
  const size_t first = NY * rank / ranks, ny = NY * (rank + 1) / ranks - first;
  for (size_t j = 0; j < ny; j++)
    for (size_t i = 0; i < NX; i++)
      T[j + 1][i] = 300 + 20 * sin(2 * M_PI * i / NX) + 10 * cos(4 * M_PI * (first + j) / NY);

  adios2_adios *adios = adios2_init_mpi(MPI_COMM_WORLD);
  adios2_io *to = declare_stream(adios, "to"), *from = declare_stream(adios, "from");
  const size_t shape[] = {NY, NX}, start[] = {first, 0}, count[] = {ny, NX};
  const adios2_constant_dims fixed = adios2_constant_dims_true;
  adios2_variable *field =
      adios2_define_variable(to, "T", adios2_type_double, 2, shape, start, count, fixed);
  adios2_variable *step_number =
      adios2_define_variable(to, "step", adios2_type_int32_t, 0, NULL, NULL, NULL, fixed);
  adios2_variable *time =
      adios2_define_variable(to, "time", adios2_type_double, 0, NULL, NULL, NULL, fixed);
  /* All ranks must open the stream in the same clock second; see docs/limits.md. */
  for (struct timeval t; rank == 0 && gettimeofday(&t, NULL) == 0 && t.tv_usec / 100000 != 1;) {}
  MPI_Barrier(MPI_COMM_WORLD);
  const mode_t usual = umask(077); /* whoever can read a contact file can take the outputs */
  adios2_engine *output = adios2_open(to, "state", adios2_mode_write);
  umask(usual);
  adios2_engine *input = adios2_open(from, "predictions", adios2_mode_read);
  if (!output || !input) MPI_Abort(MPI_COMM_WORLD, 1);

  for (int step = 0; step < 5 * atoi(argv[1]); step += 5) {
    const double now = 0.25 * step;
    adios2_step_status status;
    adios2_begin_step(output, adios2_step_mode_append, -1, &status);
    adios2_put(output, field, T[1], adios2_mode_sync);
    if (rank == 0) {
      adios2_put(output, step_number, &step, adios2_mode_sync);
      adios2_put(output, time, &now, adios2_mode_sync);
    }
    adios2_end_step(output);

    adios2_begin_step(input, adios2_step_mode_read, -1, &status);
    if (status != adios2_step_status_ok) MPI_Abort(MPI_COMM_WORLD, 1);
    /* (boxes, channels, y, x). It is absent until the model's time window is full. */
    adios2_variable *next = adios2_inquire_variable(from, "forecast/target");
    if (next) {
      adios2_set_selection(next, 4, (size_t[]){0, 0, first, 0}, (size_t[]){1, 1, ny, NX});
      adios2_get(input, next, forecast, adios2_mode_sync);
    }
    adios2_end_step(input);

    for (int k = 0; k < 5; k++) advance(ny);
    double error = 0;
    for (size_t j = 0; j < ny; j++)
      for (size_t i = 0; i < NX; i++) error += pow(forecast[j][i] - T[j + 1][i], 2) / (NY * NX);
    MPI_Allreduce(MPI_IN_PLACE, &error, 1, MPI_DOUBLE, MPI_SUM, MPI_COMM_WORLD);
    if (rank == 0 && next) printf("step %d: the forecast was off by %.6f\n", step + 5, sqrt(error));
  }
  adios2_close(output);
  adios2_close(input);
  adios2_finalize(adios);
  MPI_Finalize();
}
